"""Knows which server settings hold a password, and masks passwords in arguments for display. Pure."""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterable, Sequence

# primaryauth is Valkey's name for masterauth. Valkey accepts both names.
LOGIN_SETTINGS = ("requirepass", "masterauth", "primaryauth")
SECRET_SETTINGS = (*LOGIN_SETTINGS, "tls-key-file-pass", "tls-client-key-file-pass")

# A shorter password may be part of an ordinary word, such as 'redis-server'. Masking that would give it away.
_UNMISTAKABLE_LENGTH = 8

# The repetitions have upper bounds, such as {0,20}, so that the search takes linear time.
PASSWORD_AFTER_KEYWORD = re.compile(
    r"("
    r"(?:pass\w{0,20}|(?:master|primary)auth)[\s=:]{1,20}"  # password=SECRET, masterauth SECRET
    r"|\s-a\s{1,20}"  # redis-cli -a SECRET
    r"|[?&]auth="  # ?auth=SECRET
    r")\S.*",  # the secret, and everything after it
    re.IGNORECASE | re.DOTALL,
)
# Matches text that ends with an option whose value is a password.
_PASSWORD_OPTION = re.compile(
    r"(?:^| )"
    r"(?:-a"
    r"|--[\w-]{0,20}(?:pass|password|token|secret)"  # --api-token
    r"|\S{0,99}sshpass -p"  # /usr/bin/sshpass -p
    r")$"
)
_PASSWORD_IN_WORD = re.compile(
    r"(?P<keyword>(?:auth|token|secret)=|bearer ).+"  # token=SECRET
    r"|:"  # user:SECRET@host
    r"(?!//)"  # but not the colon of redis://
    r"\S{1,999}"  # the secret
    r"(?=@)",  # an @ must follow, and is not masked
    re.IGNORECASE,
)
_PLAIN_ADDRESS = re.compile(r"[\w.:\[\]-]+:[0-9]+(@[0-9]+)?")
_PLAIN_NODE = re.compile(
    r"([\w.-]+|\[[0-9A-Fa-f:.]+\])"  # redis-1 or [::1]
    r"(:[0-9]{1,5}([-@][0-9]{1,5})?)?"  # :7001, :7001-7006 or :7001@17001
)


def may_be_secret(setting: str) -> bool:
    """Return whether a setting may hold a password, even if it is misspelled or belongs to a module."""
    # Exclude tls-auth-clients, which is only a switch. Include 'user', because its value can hold passwords.
    return re.search("pass|auth(?!-clients)|^user$", setting.lower()) is not None


def mask_password(argument: str) -> str:
    """Return an argument with asterisks for any password, as in user:password@host or 'host -a password'."""
    if _PLAIN_ADDRESS.fullmatch(argument):  # an @ in it introduces the bus port, as in host:7001@17001
        return argument
    if "@" not in argument:
        return _mask_after_keyword(argument)
    login, address = argument.rsplit("@", maxsplit=1)
    if PASSWORD_AFTER_KEYWORD.search(login):  # the @ may be part of the password
        return "*****"
    return f"*****@{_mask_after_keyword(address)}"  # the whole login is masked, including any username


def _mask_after_keyword(text: str) -> str:
    return PASSWORD_AFTER_KEYWORD.sub(r"\1*****", text)


def _mask_match(match: re.Match[str]) -> str:
    """Return the replacement for a match of `_PASSWORD_IN_WORD`."""
    if keyword := match["keyword"]:
        return f"{keyword}*****"
    return ":*****"


def mask_command(argv: Sequence[str], passwords: Iterable[str]) -> str:
    """Return a command line with asterisks for these `passwords`, and for anything that looks like one."""
    words = list(argv)
    for password in sorted(passwords, key=len, reverse=True):  # one may contain another
        pattern = re.escape(password)
        if len(password) < _UNMISTAKABLE_LENGTH:
            pattern = rf"(?<![\w-]){pattern}(?![\w-])"  # only as a whole word
        words = [re.sub(pattern, "*****", word) for word in words]
    shown_words = []
    for index, word in enumerate(words):
        # Look for an option in the unmasked words. If a password equals part of an option, that part has
        # been masked in `words`.
        unmasked_before = argv[:index]
        two_words_before = " ".join(unmasked_before[-2:])  # 'sshpass -p' is two words
        if _PASSWORD_OPTION.search(two_words_before):
            shown_words.append("*****")
        else:
            masked = _PASSWORD_IN_WORD.sub(_mask_match, word)
            shown_words.append(_mask_after_keyword(masked))
    return shlex.join(shown_words)


def may_hold_password(argv: Sequence[str], passwords: Iterable[str]) -> bool:
    """Return whether `mask_command` changes a command, which then cannot be shown as a line to paste."""
    return mask_command(argv, passwords) != shlex.join(argv)


def mask_node(argument: str) -> str:
    """Return the argument if it is just a name, ID or address. Otherwise mask it: it may hold a password."""
    return argument if _PLAIN_NODE.fullmatch(argument) else "*****"


def is_variable_name(text: str) -> bool:
    """Return whether `text` can name an environment variable. If not, it may be the password itself."""
    return re.fullmatch(r"[A-Za-z_]\w*", text, re.ASCII) is not None
