"""Failed connections to nodes as problems, with cause and next step; exit status 5.

OpenSSL says what is wrong with a server's certificate (X509_V_ERR_*, x509_vfy.h), the server's alert what is
wrong with the client's (RFC 8446, section 6).
"""

from __future__ import annotations

import re
import socket
import ssl
from collections.abc import Mapping
from pathlib import Path

from clusterboot.addresses import is_loopback
from clusterboot.command_lines import UP
from clusterboot.errors import Cause, Problem, node_problem
from clusterboot.topology import Auth, Node, Tls
from clusterboot.wire.replies import CHECK_AUTH, CHECK_PROCESS, Rejected
from clusterboot.wire.replies import explain as explain_reply
from clusterboot.wire.tls import ssl_reason
from clusterboot.wording import join_words

# A healthy node far away, or on a busy host, may take longer than this many seconds.
_SHORT_TIMEOUT = 1.0
# What is said of one of several addresses that takes no connection.
_NO_CONNECTION = {
    Cause.NOT_LISTENING: "nothing listens there",
    Cause.TIMED_OUT: "no answer",
    Cause.NO_ROUTE: "no route",
}
# X509_V_ERR_*
_NOT_YET_VALID, _EXPIRED = 9, 10
_UNKNOWN_CA = (18, 19, 20, 21)
_WRONG_NAME = (62, 64)

# Why a server does not accept the client certificate, by its alert.
_ALERTS = {
    "TLSV1_ALERT_UNKNOWN_CA": "it does not know the CA",
    "SSLV3_ALERT_BAD_CERTIFICATE": "bad certificate",
    "SSLV3_ALERT_UNSUPPORTED_CERTIFICATE": "it is not for clients (extendedKeyUsage)",
    "SSLV3_ALERT_CERTIFICATE_EXPIRED": "it has expired",
    "SSLV3_ALERT_CERTIFICATE_REVOKED": "it has been revoked",
    "SSLV3_ALERT_CERTIFICATE_UNKNOWN": "it cannot be processed",
    "SSLV3_ALERT_HANDSHAKE_FAILURE": "no reason given",
}


def explain(error: BaseException, node: Node, ip: str, tls: Tls | None) -> Problem:
    """Return what an exception of redis-py, network or reply reader means; `ip` was tried, or is empty."""
    chain = _chain(error)
    for cause in chain:
        if isinstance(cause, ssl.SSLError):
            return _handshake(cause, node, tls)
    problems = (_network(cause, node, ip, tls) for cause in chain)
    return next(filter(None, problems), None) or hung_up(node, ip, answered=False)


def _network(cause: BaseException, node: Node, ip: str, tls: Tls | None) -> Problem | None:
    """Return what an exception of the network or the reply reader means, if it is one."""
    if isinstance(cause, socket.gaierror):
        hint = "check the name, and the name server of this machine"
        text = f"cannot be found: the name {node.host} does not resolve."
        return _problem("name-not-resolved", text, node, hint)
    if isinstance(cause, ConnectionRefusedError):
        return _not_listening(node, ip, tls)
    if isinstance(cause, (ConnectionResetError, ConnectionAbortedError, BrokenPipeError)):
        return hung_up(node, ip, answered=False)
    if isinstance(cause, TimeoutError):  # the kernel's, of a connection that was up
        return unreachable(node, ip, None)
    if isinstance(cause, ValueError):
        hint = "check host and port; a server that wants TLS needs 'tls' in the topology"
        return _problem("not-redis", "answers, but not as a Redis or Valkey server does.", node, hint, ip)
    if isinstance(cause, OSError) and cause.errno is not None:
        hint = "check the address and the way to it: routes, firewalls, security groups"
        text = f"cannot be reached at {_where(node, ip)}: {cause.strerror or cause}."
        return _problem("unreachable", text, node, hint)
    return None


def _not_listening(node: Node, ip: str, tls: Tls | None) -> Problem:
    # --spawn starts servers on this machine, without TLS.
    spawn = ""
    if tls is None and is_loopback(node.host):
        spawn = f" ('{UP} --spawn' starts an empty one, unless 'down --keep-data' has stopped it)"
    hint = f"start the server{spawn}, or fix its host and port in the topology"
    text = f"cannot be reached: nothing listens at {_where(node, ip)}."
    return _problem("connection-refused", text, node, hint)


def _handshake(error: ssl.SSLError, node: Node, tls: Tls | None) -> Problem:
    """Return what a failed handshake with `node`, or an alert of it, means."""
    if isinstance(error, ssl.SSLCertVerificationError):
        return _server_certificate(error, node, tls or Tls())
    reason = error.reason or ""
    cert = tls.cert if tls else None
    if reason in ("WRONG_VERSION_NUMBER", "RECORD_LAYER_FAILURE", "PACKET_LENGTH_TOO_LONG"):
        hint = "remove 'tls' from the topology, or give the server's tls-port"
        return _problem("tls-not-spoken", f"does not speak TLS at {node.address}.", node, hint)
    if "PROTOCOL" in reason and ("VERSION" in reason or "UNSUPPORTED" in reason or "AVAILABLE" in reason):
        least = f" (tls.min_version is {tls.min_version})" if tls and tls.min_version else ""
        hint = "lower tls.min_version, or widen tls-protocols on the server"
        return _problem("tls-version", f"and clusterboot have no TLS version in common{least}.", node, hint)
    # Before TLS 1.3 a missing client certificate has no separate alert.
    missing = cert is None and reason.endswith("ALERT_HANDSHAKE_FAILURE")
    if missing or reason == "TLSV13_ALERT_CERTIFICATE_REQUIRED":
        return client_certificate(node, None)
    if cert is not None and reason in _ALERTS:
        return client_certificate(node, cert, _ALERTS[reason])
    hint = "compare 'tls' in the topology with the tls- settings and the log of the server"
    text = f"and clusterboot cannot agree on TLS: {ssl_reason(error) or error}."
    return _problem("tls-failed", text, node, hint)


def client_certificate(node: Node, cert: Path | None, why: str = "") -> Problem:
    """Return `why` a node does not accept the certificate in the topology, or that it wants one."""
    hint = f"set tls.cert to a certificate signed by a CA in the tls-ca-cert-file of {node.name}"
    text = f"does not accept the client certificate {cert}: {why}."
    if cert is None:
        hint = "set tls.cert and tls.key, or 'tls-auth-clients no' on the server"
        text = "wants a client certificate, and the topology gives none."
    return _problem("tls-client-certificate", text, node, hint)


def _server_certificate(error: ssl.SSLCertVerificationError, node: Node, tls: Tls) -> Problem:
    code = error.verify_code
    if code in _WRONG_NAME:
        name = tls.server_name or node.host
        hint = f"set tls.server_name to a name in the certificate, or issue it with {name} in subjectAltName"
        return _problem("tls-wrong-name", f"shows a certificate that is not valid for {name}.", node, hint)
    if code in (_EXPIRED, _NOT_YET_VALID):
        state, verb = ("has expired", "has") if code == _EXPIRED else ("is not valid yet", "is")
        hint = f"renew it on {node.name}; if it is in date, check the clock of this machine"
        text = f"shows a certificate that {state}, or one of its CAs {verb}."
        return _problem("tls-expired", text, node, hint)
    if code in _UNKNOWN_CA:
        cas = f"a CA in tls.ca ({tls.ca})" if tls.ca else "a CA that this system trusts"
        hint = "set tls.ca to the CA that issued the certificates of the nodes"
        return _problem("tls-unknown-ca", f"shows a certificate that is not signed by {cas}.", node, hint)
    hint = f"issue a new one for {node.name}"
    text = f"shows a certificate that cannot be trusted: {error.verify_message}."
    return _problem("tls-failed", text, node, hint)


def _chain(error: BaseException) -> list[BaseException]:
    """Return `error` and its causes: redis-py wraps the exceptions of the network."""
    chain: list[BaseException] = []
    cause: BaseException | None = error
    while cause is not None and cause not in chain:
        # asyncio gets this one whenever it waits for the rest of a handshake.
        if not isinstance(cause, ssl.SSLWantReadError):
            chain.append(cause)
        cause = cause.__cause__ or cause.__context__
    return chain


def hung_up(node: Node, ip: str, *, answered: bool) -> Problem:
    """Return that a node closed the connection; `answered` says whether it had ever answered."""
    # Redis 6.2, Redis 7.0 and Valkey 9.1 close a client's connection to the bus port without a reply, as they
    # do on a TLS port when the client does not speak TLS: nothing tells the two apart.
    hint = "look at its log"
    if not answered:
        hint += " and check the port: bus ports close connections, and so do TLS ports without 'tls' in the "
        hint += "topology"
    return _problem("connection-lost", "closed the connection.", node, hint, ip)


def died(node: Node, ip: str) -> Problem:
    """Return that a node closed the connection and accepts no other one."""
    hint = "look at its log, and start it again: it died or was stopped"
    text = "closed the connection, and nothing listens there any more."
    return _problem("connection-lost", text, node, hint, ip)


def unresolved(node: Node) -> Problem:
    """Return that no name server answered for the node's host in time."""
    hint = "check the name server of this machine"
    text = f"cannot be found: no name server answered for {node.host} in time."
    return _problem("name-not-resolved", text, node, hint)


def unreachable(node: Node, ip: str, seconds: float | None) -> Problem:
    """Return that `ip` did not answer a connection attempt within `seconds` (None: the kernel's limit)."""
    spent = "in time" if seconds is None else f"within {_seconds(seconds)}"
    hint = _with_more_time("check the address, and firewalls that drop packets", seconds)
    text = f"cannot be reached: {_where(node, ip)} did not answer {spent}."
    return _problem("connect-timeout", text, node, hint)


def silent(node: Node, seconds: float) -> Problem:
    """Return that a node accepts connections but did not answer within `seconds`."""
    hint = _with_more_time(CHECK_PROCESS, seconds)
    text = f"takes connections but did not answer within {_seconds(seconds)}."
    return _problem("not-answering", text, node, hint)


def silent_in_handshake(node: Node, ip: str) -> Problem:
    """Return that a node accepts connections but does not answer the TLS handshake."""
    hint = "remove 'tls' from the topology or give the server's tls-port; or the process is stopped"
    text = "takes connections but does not answer the TLS handshake."
    return _problem("tls-not-spoken", text, node, hint, ip)


def of_all(node: Node, problems: Mapping[str, Problem]) -> Problem:
    """Return one problem for several by address: that of an address which answered, else all in one."""
    for problem in problems.values():
        if len(problems) == 1 or problem.cause not in _NO_CONNECTION:
            return problem
    tried = ", ".join(f"{ip} ({_NO_CONNECTION[problem.cause]})" for ip, problem in problems.items())
    hint = "start the server, or check the name, firewalls and the routes to these addresses"
    text = f"cannot be reached at any address of {node.host}, port {node.port}: {tried}."
    return _problem("unreachable", text, node, hint)


def refused_login(reply: Rejected, node: Node, password: str) -> Problem:
    """Return why a node refuses a login: for a wrong password with its source, and what looks odd in it.

    Passwords are checked only once the server has refused them, since such characters may belong to them.
    """
    problem = explain_reply(reply, node.name)
    if not reply.wrong_login:
        return problem
    source, auth = "the password", node.auth or Auth()
    if auth.password_env:
        source += f" in the variable {auth.password_env}"
    elif auth.password_file:
        source += f" in the file {auth.password_file}"
    login = {"the user name": auth.username or "", source: password}
    doubts = [f"{part} has {join_words(flaws)}" for part, text in login.items() if (flaws := _flaws(text))]
    if not doubts:
        return problem
    message = f"{problem.message.removesuffix('.')}: {join_words(doubts)}."
    hint = f"remove what does not belong to it, or {CHECK_AUTH}"
    if auth.password and (variable := re.fullmatch(r"\$\{(\w+)\}", password)):
        hint = f"write password_env: {variable[1]} in the topology, in place of password"
    return problem._replace(message=message).with_hint(hint)


def _flaws(password: str) -> list[str]:
    text = password.removeprefix("\ufeff")
    line = text.rstrip("\r\n")
    word = line.strip()
    flaws = {
        "a byte-order mark in front": text != password,
        "one line break too many at its end": line != text,  # the first one of a file is left out
        "several lines": "\n" in line,
        "a space in front": line != line.lstrip(),
        "a space at its end": line != line.rstrip(),
        "quotes around it": re.fullmatch("['\"‘’“”„«»].*['\"‘’“”«»]", word, re.DOTALL),
        "the form of a variable that was not filled in": re.fullmatch(r"\$\{?\w+\}?|\{\{.*\}\}", word),
    }
    return [flaw for flaw, has in flaws.items() if has]


def _with_more_time(hint: str, seconds: float | None) -> str:
    short = seconds is not None and seconds < _SHORT_TIMEOUT
    return f"{hint}; or allow more time with --timeout" if short else hint


def _seconds(seconds: float) -> str:
    return f"{round(seconds, 1):g} s"


def _where(node: Node, ip: str) -> str:
    return node.address if ip in ("", node.host) else f"{node.address} ({ip})"


def _problem(code: str, text: str, node: Node, hint: str, ip: str | None = None) -> Problem:
    """Return a problem whose message begins with the node, and with `ip` says where it was tried."""
    subject = node.name
    if ip is not None:
        where = _where(node, ip)
        subject = where if node.name == node.address else f"{node.name} at {where}"
    return node_problem(code, f"{subject} {text}", node.name, hint=hint)
