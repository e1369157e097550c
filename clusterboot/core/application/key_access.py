"""Which commands work with keys, and which ACL rules let a user get at keys. Pure."""

from __future__ import annotations

from collections.abc import Sequence

# The commands that monitoring tools, replicas and administrators send. "null" is included because CLIENT LIST
# shows NULL until a client sends its first command.
_NON_DATA_COMMANDS = {
    "null", "auth", "hello", "ping", "echo", "select", "readonly", "readwrite", "reset", "quit", "time",
    "info", "role", "dbsize", "lastsave", "slowlog", "commandlog", "latency", "memory", "monitor",
    "acl", "client", "cluster", "command", "config", "debug", "function", "module", "pubsub", "script",
    "replconf", "psync", "sync", "save", "bgsave", "bgrewriteaof", "pfselftest",
}  # fmt: skip
# The other commands and ACL categories that neither read nor change a value.
_KEYLESS = {
    "@connection", "@pubsub", "@transaction", "@scripting", "@admin",
    "publish", "subscribe", "unsubscribe", "psubscribe", "punsubscribe", "spublish", "ssubscribe",
    "sunsubscribe", "asking", "multi", "exec", "discard", "wait", "shutdown", "lolwut",
}  # fmt: skip
_ADMIN = ("@admin", "@slow", "@dangerous")
_FLUSHING = ("@keyspace", "@write", "@slow", "@dangerous")
# These commands get at keys without a key pattern. Each is listed with its ACL categories.
_WITHOUT_PATTERN = {
    **dict.fromkeys(("psync", "sync", "monitor", "debug"), _ADMIN),
    **dict.fromkeys(("config|set", "acl|setuser", "module|load"), _ADMIN),
    **dict.fromkeys(("flushall", "flushdb"), _FLUSHING),
}


def is_data_command(command: str) -> bool:
    """Return whether a command works with keys or messages. `command` is a name from CLIENT LIST or INFO."""
    name, _, _subcommand = command.lower().partition("|")
    return name not in _NON_DATA_COMMANDS


def reaches_keys(rules: Sequence[str]) -> bool:
    """Return whether the rules of one ACL selector, in their order, let a user read or change any key."""
    if any(_allows(rules, command, categories) for command, categories in _WITHOUT_PATTERN.items()):
        return True
    has_pattern = any(rule == "allkeys" or rule.startswith(("~", "%")) for rule in rules)
    return has_pattern and any(_grants_key_command(rule, rules[at + 1 :]) for at, rule in enumerate(rules))


def _allows(rules: Sequence[str], command: str, categories: Sequence[str]) -> bool:
    """Whether the last rule that covers a command allows it."""
    container, _, _ = command.partition("|")
    names = {"@all", *categories, container, command}
    signs = [rule[0] for rule in rules if rule[0] in "+-" and rule[1:] in names]
    return signs[-1:] == ["+"]


def _grants_key_command(rule: str, later_rules: Sequence[str]) -> bool:
    """Whether a rule may allow a command that uses keys, and the later rules do not clearly take it back."""
    name = rule[1:]
    if rule[0] != "+" or name in _KEYLESS or not is_data_command(name):
        return False
    revoked = {later[1:] for later in later_rules if later[0] == "-"}
    return revoked.isdisjoint(("@all", name)) and not revoked.issuperset(("@read", "@write"))
