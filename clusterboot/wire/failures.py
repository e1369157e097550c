"""Turns failed connections into problems with a cause and a next step (exit status 5).

If the server's certificate is at fault, OpenSSL gives the reason as a code (X509_V_ERR_* in x509_vfy.h). If
the client certificate is at fault, the server gives the reason in a TLS alert (RFC 8446, section 6).
"""

from __future__ import annotations

import re
import socket
import ssl
from collections.abc import Mapping
from pathlib import Path

from clusterboot.base.addresses import is_ip_address, is_loopback
from clusterboot.base.causes import Cause
from clusterboot.base.command_lines import STATUS
from clusterboot.base.wording import join_few, join_words
from clusterboot.base.x509 import Certificate
from clusterboot.errors import Kind, Problem, node_problem
from clusterboot.topology import Auth, Node, Tls
from clusterboot.wire.replies import AUTH_HINT, PROCESS_HINT, Rejected, explain_reply
from clusterboot.wire.tls import ssl_reason

# Timeouts below this many seconds may be too short for a healthy node that is far away or on a busy host.
_SHORT_TIMEOUT_SECONDS = 1.0
# Each of these causes means that no connection was made. If all of a host's addresses fail that way, the
# message shows one of these texts for each address.
_NO_CONNECTION_TEXTS = {
    Cause.NOT_LISTENING: "nothing is listening",
    Cause.TIMED_OUT: "no answer",
    Cause.NO_ROUTE: "no route",
}
# Pass this as `ip` to `_problem`. The message then shows the node's address from the topology, without
# adding the IP address that was tried.
_ADDRESS_WITHOUT_IP = ""
# OpenSSL's codes for a certificate that fails verification (X509_V_ERR_*).
_NOT_YET_VALID = 9
_EXPIRED = 10
_UNKNOWN_CA = (18, 19, 20, 21)
_WRONG_NAME = (62, 64)
_ANY_PROXY = "any proxy or sidecar in front of the server"
_SERVER_NAME_HINT = (
    "set tls.server_name to a name that all nodes' certificates have (your clients must then expect that "
    "name too)"
)

# Why a server rejects the client certificate, by TLS alert.
_REASON_BY_ALERT = {
    "TLSV1_ALERT_UNKNOWN_CA": "unknown CA",
    "SSLV3_ALERT_BAD_CERTIFICATE": "bad certificate",
    "SSLV3_ALERT_UNSUPPORTED_CERTIFICATE": "it is not valid for clients (extendedKeyUsage)",
    "SSLV3_ALERT_CERTIFICATE_EXPIRED": "it has expired",
    "SSLV3_ALERT_CERTIFICATE_REVOKED": "it has been revoked",
    "SSLV3_ALERT_CERTIFICATE_UNKNOWN": "it cannot be processed",
    "SSLV3_ALERT_HANDSHAKE_FAILURE": "no reason given",
}


def explain_failure(error: BaseException, node: Node, ip: str, tls: Tls | None) -> Problem:
    """Explain an exception from redis-py, the network or a parser.

    `ip` is the address that was tried. It is empty if no address has been tried yet.

    A closed connection is explained as if the node had never answered. `client.Fleet` knows whether the node
    has answered, and refines that problem for TCP connections. It also handles `is_wrong_name` itself.
    """
    chain = _exception_chain(error)
    # A TLS error takes precedence over network errors, wherever it is in the chain.
    for exception in chain:
        if isinstance(exception, ssl.SSLError):
            return _handshake_problem(exception, node, tls)
    for exception in chain:
        if problem := _network_problem(exception, node, ip, tls):
            return problem
    return hung_up_problem(node, ip, answered=False)


def _network_problem(exception: BaseException, node: Node, ip: str, tls: Tls | None) -> Problem | None:
    """Explain an exception from the network or a parser. Return None for any other exception."""
    if isinstance(exception, socket.gaierror):
        hint = "check the name and this machine's name server"
        text = "cannot be found because its hostname does not resolve."
        return _problem("name-not-resolved", text, node, hint, ip=_ADDRESS_WITHOUT_IP)
    if isinstance(exception, ConnectionRefusedError):
        return _not_listening_problem(node, ip, tls)
    if isinstance(exception, (ConnectionResetError, ConnectionAbortedError, BrokenPipeError)):
        return hung_up_problem(node, ip, answered=False)
    if isinstance(exception, TimeoutError):  # the kernel timed out an established connection
        return connect_timeout_problem(node, ip, seconds=None)
    if isinstance(exception, ValueError):  # the reply is not valid RESP2
        hint = "check the host and port. If the server requires TLS, add 'tls' to the topology"
        return _problem("not-redis", "answers, but not like a Redis or Valkey server.", node, hint, ip)
    if isinstance(exception, OSError) and exception.errno is not None:
        hint = "check the address and the network path to it: routes, firewalls, security groups"
        text = f"cannot be reached: {exception.strerror or exception}."
        return _problem("unreachable", text, node, hint, ip)
    return None


def _not_listening_problem(node: Node, ip: str, tls: Tls | None) -> Problem:
    hint = f"start the server, or fix its host and port. If it ever held cluster data, run '{STATUS}' first"
    text = "cannot be reached: nothing is listening at that address."
    problem = _problem("connection-refused", text, node, hint, ip)
    if tls is None and is_loopback(node.host):  # --spawn starts servers on this machine, without TLS
        return problem._replace(kind=Kind.SPAWNABLE)
    return problem


def _handshake_problem(error: ssl.SSLError, node: Node, tls: Tls | None) -> Problem:
    """Explain a failed TLS handshake with `node`, or a TLS alert from it."""
    if isinstance(error, ssl.SSLCertVerificationError):
        return _server_cert_problem(error, node, tls or Tls())
    reason = error.reason or ""
    cert = tls.cert if tls else None
    if reason in ("WRONG_VERSION_NUMBER", "RECORD_LAYER_FAILURE", "PACKET_LENGTH_TOO_LONG"):
        return no_tls_problem(node)
    if _is_version_mismatch(reason):
        minimum_note = ""
        if tls and tls.min_version:
            minimum_note = f" (tls.min_version is {tls.min_version})"
        hint = "lower tls.min_version, or allow more versions in the server's tls-protocols"
        # `_problem` puts the node's name in front of the text: "NODE and clusterboot have no ...".
        text = f"and clusterboot have no TLS version in common{minimum_note}."
        return _problem("tls-version", text, node, hint)
    # Before TLS 1.3, there is no separate alert for a missing client certificate.
    failed_without_cert = cert is None and reason.endswith("ALERT_HANDSHAKE_FAILURE")
    if failed_without_cert or reason == "TLSV13_ALERT_CERTIFICATE_REQUIRED":
        return client_cert_problem(node, cert=None)
    if cert is not None and reason in _REASON_BY_ALERT:
        return client_cert_problem(node, cert, _REASON_BY_ALERT[reason])
    hint = "compare 'tls' in the topology with the server's tls- settings, and check the server's log"
    text = f"and clusterboot cannot negotiate TLS: {ssl_reason(error) or error}."
    return _problem("tls-failed", text, node, hint)


def _is_version_mismatch(reason: str) -> bool:
    """Recognize reasons such as TLSV1_ALERT_PROTOCOL_VERSION and NO_PROTOCOLS_AVAILABLE."""
    if "PROTOCOL" not in reason:
        return False
    return any(word in reason for word in ("VERSION", "UNSUPPORTED", "AVAILABLE"))


def client_cert_problem(node: Node, cert: Path | None, reason: str = "") -> Problem:
    """Return the problem for a node that rejects or requires a client certificate.

    `cert` is None if no certificate was sent. Otherwise `reason` is the reason for the rejection.
    """
    if cert is None:
        hint = "set tls.cert and tls.key, or set 'tls-auth-clients no' on the server"
        text = "requires a client certificate, but the topology does not specify one."
        problem = _problem("tls-client-certificate", text, node, hint)
        option_message = f"{node.name} requires a client certificate, but none was given."
        return problem._replace(option_message=option_message)
    hint = "set tls.cert to a certificate signed by a CA in the server's tls-ca-cert-file"
    text = f"rejects the client certificate {cert}: {reason}."
    return _problem("tls-client-certificate", text, node, hint)


def hung_up_after_handshake_problem(node: Node, cert: Path | None) -> Problem:
    """Return the problem for a node that completed the TLS handshake, but hung up before its first reply.

    A TLS 1.3 server checks the client certificate only after the client has completed the handshake, so a
    rejection can look like that. So does a proxy that handles TLS itself, and cannot reach its server.
    """
    problem = client_cert_problem(node, cert, reason="it closed the connection")
    return problem.with_remarks(f"if that is not the cause, check {_ANY_PROXY}")


def _server_cert_problem(error: ssl.SSLCertVerificationError, node: Node, tls: Tls) -> Problem:
    code = error.verify_code
    if code in (_EXPIRED, _NOT_YET_VALID):
        state = "has expired" if code == _EXPIRED else "is not valid yet"
        hint = "renew the server's certificate. If its dates are correct, check this machine's clock"
        text = f"presents a certificate that {state}, or one of its CA certificates {state}."
        return _problem("tls-expired", text, node, hint)
    if code in _UNKNOWN_CA:
        trusted_signer = f"a CA in tls.ca ({tls.ca})" if tls.ca else "a CA that this system trusts"
        hint = "set tls.ca to the CA that issued the nodes' certificates"
        text = f"presents a certificate that is not signed by {trusted_signer}."
        problem = _problem("tls-unknown-ca", text, node, hint)
        if tls.ca is None:
            return problem
        option_message = (
            f"{node.name} presents a certificate that is not signed by a CA in --tls-ca ({tls.ca})."
        )
        return problem._replace(option_message=option_message)
    hint = f"issue a new certificate for {node.name}"
    text = f"presents a certificate that cannot be trusted: {error.verify_message}."
    return _problem("tls-failed", text, node, hint)


def is_wrong_name(error: BaseException) -> bool:
    """Return whether a handshake failed because the server's certificate lacks the expected name."""
    chain = _exception_chain(error)
    codes = [cause.verify_code for cause in chain if isinstance(cause, ssl.SSLCertVerificationError)]
    return any(code in _WRONG_NAME for code in codes)


def wrong_name_problem(node: Node, tls: Tls, certificate: Certificate | None) -> Problem:
    """Return the problem for an error that `is_wrong_name`. `certificate` is None if it could not be read."""
    expected = tls.server_name or node.host
    names: list[str] = []
    if certificate:
        # An IP address in place of a hostname matches nothing, not even that address.
        names += [name for name in certificate.hostnames if not is_ip_address(name)]
        names += sorted(certificate.addresses)
    entry = f"IP:{expected}" if is_ip_address(expected) else f"DNS:{expected}"
    reissue = f"reissue the certificate with {entry} in subjectAltName"
    _first_label, _, domain = expected.lower().partition(".")
    if not names:
        hint = reissue
    elif f"*.{domain}" in names and not is_ip_address(expected):
        hint = f"{reissue}. A wildcard needs at least two labels after it, and matches no name with '_'"
    elif tls.server_name:
        hint = f"{_SERVER_NAME_HINT}, or {reissue}"
    else:
        hint = f"list the node by a name in its certificate, or {reissue}, or {_SERVER_NAME_HINT}"
    only_for = f", only for {join_few(names)}" if names else ""
    text = f"presents a certificate that is not valid for {expected}{only_for}."
    return _problem("tls-wrong-name", text, node, hint)


def _exception_chain(error: BaseException) -> list[BaseException]:
    """Return `error` and its causes. The causes matter because redis-py wraps network exceptions."""
    chain: list[BaseException] = []
    exception: BaseException | None = error
    while exception is not None and exception not in chain:
        # Skip SSLWantReadError, which only means that asyncio was waiting for the rest of a handshake.
        if not isinstance(exception, ssl.SSLWantReadError):
            chain.append(exception)
        exception = exception.__cause__ or exception.__context__
    return chain


def hung_up_problem(node: Node, ip: str, *, answered: bool) -> Problem:
    """Return the problem for a node that closed the connection. `answered` says if the node ever replied."""
    hint = f"check its log, and that of {_ANY_PROXY}"
    if not answered:
        # The hint names causes that cannot be told apart. Redis 6.2, Redis 7.0 and Valkey 9.1 close the
        # connection without a reply when a client connects to the bus port, or to a TLS port without TLS.
        # So does a proxy that cannot reach its server.
        hint = "if the server requires TLS and the topology lacks it, add 'tls: {ca: ca.pem}' with your CA's "
        hint += f"file. Otherwise check its log, the port number, and {_ANY_PROXY}. "
        hint += "A bus port closes client connections"
    return _problem("connection-lost", "closed the connection.", node, hint, ip)


def server_died_problem(node: Node, ip: str) -> Problem:
    """Return the problem for a node that closed the connection and refuses new ones."""
    hint = "check its log to see whether it crashed or was stopped, and start it again"
    text = "closed the connection and is no longer listening."
    return _problem("connection-lost", text, node, hint, ip)


def dns_timeout_problem(node: Node) -> Problem:
    """Return the problem for a node whose hostname lookup timed out."""
    hint = "check the name server that this machine uses"
    text = f"cannot be found because the name server lookup for {node.host} timed out."
    return _problem("name-not-resolved", text, node, hint)


def connect_timeout_problem(node: Node, ip: str, seconds: float | None) -> Problem:
    """Return the problem for a connection that timed out. `seconds` is None if the kernel timed it out."""
    within_limit = "in time" if seconds is None else f"within {_format_seconds(seconds)}"
    hint = _with_timeout_hint("check the address, and check for firewalls that drop packets", seconds)
    text = f"cannot be reached: it did not answer {within_limit}."
    return _problem("connect-timeout", text, node, hint, ip)


def no_reply_problem(node: Node, seconds: float) -> Problem:
    """Return the problem for a node that accepts connections but did not answer within `seconds`."""
    hint = _with_timeout_hint(PROCESS_HINT, seconds)
    text = f"accepts connections but did not answer within {_format_seconds(seconds)}."
    return _problem("not-answering", text, node, hint)


def stopped_answering_problem(node: Node, seconds: float) -> Problem:
    """Return the problem for a node that did not answer within `seconds` on a connection made earlier."""
    hint = _with_timeout_hint("check whether its process or host is stopped, overloaded or cut off", seconds)
    text = f"answered earlier, but then did not answer within {_format_seconds(seconds)}."
    return _problem("not-answering", text, node, hint)


def no_tls_problem(node: Node) -> Problem:
    """Return the problem for a node that has answered without TLS, although the topology has `tls`."""
    hint = "remove 'tls' from the topology, or use the server's tls-port"
    return _problem("tls-not-spoken", "does not use TLS.", node, hint, ip=_ADDRESS_WITHOUT_IP)


def tls_timeout_problem(node: Node, ip: str, seconds: float) -> Problem:
    """Return the problem for a node that accepts connections, but answers neither with TLS nor without."""
    hint = _with_timeout_hint(PROCESS_HINT, seconds)
    text = f"accepts connections but did not finish the TLS handshake within {_format_seconds(seconds)}."
    return _problem("not-answering", text, node, hint, ip)


def all_addresses_problem(node: Node, problems: Mapping[str, Problem]) -> Problem:
    """Return one problem for a host that failed at all of its addresses.

    If any address answered, return the problem for that address. Otherwise summarize all addresses.
    """
    if len(problems) == 1:
        [only_problem] = problems.values()
        return only_problem
    for problem in problems.values():
        has_answered = problem.cause not in _NO_CONNECTION_TEXTS
        if has_answered:
            return problem
    tried = ", ".join(f"{ip} ({_NO_CONNECTION_TEXTS[problem.cause]})" for ip, problem in problems.items())
    hint = "start the server, or check the name, firewalls and the routes to these addresses"
    text = f"cannot be reached on port {node.port} at any address of {node.host}: {tried}."
    return _problem("unreachable", text, node, hint)


def login_problem(reply: Rejected, node: Node, password: str) -> Problem:
    """Explain a rejected login.

    The problem says where the password came from. If the username or the password looks malformed, the
    problem also says what looks wrong. That check runs only after the server has rejected the login, because
    odd characters may be legitimate.
    """
    problem = explain_reply(reply, node.name)
    if not reply.wrong_login:
        return problem
    auth = node.auth or Auth()
    source = "the password"
    if auth.password_env:
        source += f" in the environment variable {auth.password_env}"
    elif auth.password_file:
        source += f" in the file {auth.password_file}"
    check_hint = AUTH_HINT
    if auth.password_env or auth.password_file:
        check_hint = f"check {source}"
        if auth.username:
            check_hint += f", and the username {auth.username}"
    if not auth.username:  # a server gives the same reply for a wrong password and for a disabled user
        check_hint += ". If the default user is off, also set 'username' in 'auth'"
    notes = []
    if username_flaws := _flaws_in(auth.username or ""):
        notes.append(f"the username has {join_words(username_flaws)}")
    if password_flaws := _flaws_in(password):
        notes.append(f"{source} has {join_words(password_flaws)}")
    if not notes:
        return problem.with_hint(check_hint)
    message = f"{problem.message.removesuffix('.')}. Note that {join_words(notes)}."
    hint = f"remove any stray characters, or {check_hint}"
    unexpanded_variable = re.fullmatch(r"\$\{(\w+)\}", password)
    if auth.password and unexpanded_variable:
        hint = f"replace 'password' with 'password_env: {unexpanded_variable[1]}' in the topology"
    return problem._replace(message=message).with_hint(hint)


def _flaws_in(credential: str) -> list[str]:
    """Describe the likely mistakes in a username or a password."""
    # Strip a byte-order mark, then trailing line breaks, then spaces. A step that removes something has found
    # a flaw.
    without_mark = credential.removeprefix("\ufeff")
    without_line_end = without_mark.rstrip("\r\n")
    bare = without_line_end.strip()
    is_quoted = re.fullmatch("['\"‘’“”„«»].*['\"‘’“”«»]", bare, re.DOTALL) is not None
    is_variable = re.fullmatch(r"\$\{?\w+\}?|\{\{.*\}\}", bare) is not None  # $NAME, ${NAME} or {{ name }}
    flaws = {
        "a leading byte-order mark": without_mark != credential,
        # This says "extra" because the final line break of a password file has already been stripped.
        "an extra trailing line break": without_line_end != without_mark,
        "several lines": "\n" in without_line_end,
        "a leading space": without_line_end != without_line_end.lstrip(),
        "a trailing space": without_line_end != without_line_end.rstrip(),
        "quotes around it": is_quoted,
        "the form of an unexpanded variable": is_variable,
    }
    return [flaw for flaw, is_present in flaws.items() if is_present]


def _with_timeout_hint(hint: str, seconds: float | None) -> str:
    """Return `hint`, and also suggest --timeout if the limit of `seconds` was short."""
    if seconds is not None and seconds < _SHORT_TIMEOUT_SECONDS:
        return f"{hint}, or allow more time with --timeout"
    return hint


def _format_seconds(seconds: float) -> str:
    return f"{round(seconds, 1):g} s"


def _format_address(node: Node, ip: str) -> str:
    if ip and ip != node.host:
        return f"{node.address} ({ip})"
    return node.address


def _problem(code: str, text: str, node: Node, hint: str, ip: str | None = None) -> Problem:
    """Return a problem whose message is a subject followed by `text`.

    If `ip` is None, the subject is only the node's name. Otherwise the subject also has the node's address
    from the topology and, unless `ip` is `_ADDRESS_WITHOUT_IP`, the IP address that was tried.
    """
    subject = node.name
    if ip is not None:
        where = _format_address(node, ip)
        has_own_name = node.name != node.address
        subject = f"{node.name} at {where}" if has_own_name else where
    return node_problem(code, f"{subject} {text}", node.name, hint=hint)
