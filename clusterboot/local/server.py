"""A single local server: its files, its ports, and simple queries to it.

The queries use plain sockets, because importing a client library takes longer than starting the server.
"""

from __future__ import annotations

import errno
import os
import re
import socket
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from clusterboot.base.addresses import BUS_OFFSET, Endpoint
from clusterboot.base.option_names import SETTINGS
from clusterboot.base.passwords import mask_password, may_be_secret
from clusterboot.base.wording import os_error_text
from clusterboot.errors import Exit, Kind, NodeFailed, Problem, node_problem, raise_problems
from clusterboot.local import process
from clusterboot.local.binary import Binary
from clusterboot.local.settings import Setting, merge_settings, unquote

CONFIG = "server.conf"
LOG = "log"
NODES_CONF = "nodes.conf"
PIDFILE = "server.pid"
# A fault writes this file after it has saved all of a server's keys to the RDB file. The file holds the
# server's replication ID and offset, and is removed when the server runs again (see `own_servers`).
SAVED_OFFSET = "saved-offset"
_MAX_PORT = 65535
# In the setting "user", any word after the username may be a password. The exceptions are words of fewer than
# four characters, and words that start like an ACL rule.
_POSSIBLE_PASSWORD = re.compile(
    r"(?<= )"  # after a space
    r"[^-+~&%( ]"  # not the first character of an ACL rule
    r"\S{3,}"
)
# A replica's own line in nodes.conf: "… myself,slave PRIMARY_ID PING_SENT PONG_RECEIVED EPOCH …"
_REPLICA_WITH_EPOCH = (
    rb"( myself,slave\S* \w+ \d+ \d+)"  # the fields before the epoch
    rb" [1-9]\d*"  # an epoch other than 0
)


@dataclass(frozen=True, slots=True)
class Server:
    """A server to start. `host` is a loopback IP address. A `bus_port` of None means port + 10000.

    `directory` is created if it does not exist. A server that finds a nodes.conf in it restarts as the same
    node. `settings` override the defaults in `configuration`. With `tls`, the server's port accepts only TLS,
    and `settings` must name the certificates.
    """

    name: str
    host: str
    port: int
    directory: Path
    bus_port: int | None = None
    settings: tuple[Setting, ...] = ()
    password: str | None = field(default=None, repr=False)
    tls: bool = False

    @property
    def endpoint(self) -> Endpoint:
        """The address on which it listens for clients."""
        return Endpoint(self.host, self.port)

    @property
    def ports(self) -> tuple[int, int]:
        """The client port and the bus port."""
        bus_port = self.bus_port or (self.port + BUS_OFFSET)
        return self.port, bus_port

    @property
    def log(self) -> Path:
        """The file that it logs to."""
        return self.directory / LOG

    @property
    def keeps_data(self) -> bool:
        """Whether its keys survive a restart. By default, it writes nothing to disk."""
        return keeps_data(dict(self.settings))

    def problem(self, code: str, message: str, *, hint: str, exit: Exit = Exit.NODE) -> Problem:  # noqa: A002
        """Return a problem for this server, with the message prefixed by its name."""
        return Problem(code, f"{self.name}: {message}", node=self.name, hint=hint, exit=exit)

    @property
    def secrets(self) -> tuple[str, ...]:
        """The parts of the config file that must never be shown: passwords, both plain and quoted."""
        secrets = []
        if self.password:
            secrets += [self.password, _quote(self.password)]
        for setting in self.settings:
            # Split the line where the server will split it. With --set, the given name may contain a space.
            line = " ".join(setting).strip()
            name, _, value = line.partition(" ")
            if may_be_secret(name):
                secrets.append(value.strip())
            if name.lower() == "user":
                # Mask single words too, because a server also logs the one word that it rejects.
                secrets += _POSSIBLE_PASSWORD.findall(value)
        nonempty = [secret for secret in secrets if secret]
        # Longest first, because a shorter secret may be part of a longer one.
        return tuple(sorted(nonempty, key=len, reverse=True))

    @property
    def configuration(self) -> tuple[Setting, ...]:
        """The settings for its config file. By default, the server has no persistence and binds to `host`."""
        if self.tls:
            fixed = {"port": "0", "tls-port": str(self.port)}  # port 0 turns off connections without TLS
        else:
            fixed = {"port": str(self.port)}
        fixed |= {"dir": ".", "pidfile": PIDFILE, "daemonize": "no"}
        fixed |= {"cluster-enabled": "yes", "cluster-config-file": NODES_CONF}
        _, bus_port = self.ports
        if bus_port != self.port + BUS_OFFSET:
            fixed["cluster-port"] = str(bus_port)
        if self.password:
            fixed["requirepass"] = _quote(self.password)
            fixed["masterauth"] = _quote(self.password)
        defaults = {"bind": self.host, "save": "", "appendonly": "no"}
        adjustable = merge_settings(defaults.items(), self.settings)
        return merge_settings(adjustable, overrides=fixed.items())

    def write_config(self) -> None:
        """Create its data directory and its config file."""
        self.directory.mkdir(mode=0o700, exist_ok=True)
        # Recreate the file, so that its mode is 0600 before the password is written to it.
        (self.directory / CONFIG).unlink(missing_ok=True)
        flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_NOFOLLOW
        descriptor = os.open(self.directory / CONFIG, flags, 0o600)
        with os.fdopen(descriptor, "w") as file:
            for name, value in self.configuration:
                # Quote only an empty value. Others may hold several arguments, such as 60 1 for "save".
                arguments = value or '""'
                file.write(f"{name} {arguments}\n")

    def port_in_use_problem(self, host: str, port: int) -> Problem:
        """Return the problem for a client port or bus port that it cannot bind on one of its addresses."""
        _, bus_port = self.ports
        port_kind = "bus port" if port == bus_port else "port"
        if is_listening(host, port):
            message = f"its {port_kind} {port} is in use on {host}."
            hint = "stop the process that is listening on it, or choose another port"
        else:
            # The port is held either by an outgoing connection, or by a socket in TIME-WAIT that was opened
            # without SO_REUSEADDR.
            message = f"nothing is listening on its {port_kind} {port} on {host}, but the system is "
            message += "still holding the port for a recent or outgoing connection."
            hint = "retry in a minute, or choose another port"
        return self.problem("port-in-use", message, hint=hint)._replace(kind=Kind.PORT_TAKEN)


def without_secrets(log: bytes, secrets: Iterable[str]) -> str:
    """Return a log as text, with the `Server.secrets` masked, since servers log rejected config lines."""
    text = log.decode(errors="replace")
    for secret in secrets:
        text = text.replace(secret, "*****")
    return text


def keeps_data(settings: Mapping[str, str]) -> bool:
    """Return whether a server with these settings writes its keys to disk on its own."""
    save_points = settings.get("save", "").strip("\"' ")
    return settings.get("appendonly") == "yes" or save_points != ""


def read_config(directory: Path) -> list[Setting]:
    """Return the lines of the config file in a server's directory. Raises OSError."""
    lines = (directory / CONFIG).read_text(errors="surrogateescape").splitlines()
    settings = []
    for line in lines:
        name, _, value = line.partition(" ")
        settings.append((name, value))
    return settings


def prepare_restart(directory: Path) -> None:
    """Clear stale state from a stopped server's directory before the server restarts."""
    # Remove the PID file, because `spawned.decode` could read a stale PID from it after a crash.
    (directory / PIDFILE).unlink(missing_ok=True)
    # Reset a replica's epoch in nodes.conf. A replica saves its primary's epoch there, and on Redis 6.2 it
    # loads that epoch as its own. CLUSTER FAILOVER TAKEOVER would then get no new epoch, and the nodes would
    # never agree (clusterBumpConfigEpochWithoutConsensus).
    with suppress(OSError):
        nodes_file = directory / NODES_CONF
        new_file = directory / "nodes.new"
        old_text = nodes_file.read_bytes()
        new_text, match_count = re.subn(_REPLICA_WITH_EPOCH, rb"\1 0", old_text)  # set the epoch to 0
        if match_count:
            new_file.write_bytes(new_text)
            new_file.replace(nodes_file)


def _quote(value: str) -> str:
    """Quote `value` as one argument, escaping everything except ASCII letters and digits as \\xHH."""
    escaped = ""
    for byte in value.encode():
        letter = chr(byte)
        if letter.isascii() and letter.isalnum():
            escaped += letter
        else:
            escaped += f"\\x{byte:02x}"
    return f'"{escaped}"'


def directory_name(host: str, port: int) -> str:
    """Return the name of a server's data directory. The host is sanitized to prevent path traversal."""
    safe_host = re.sub("[^0-9A-Za-z.]", "_", host)
    return f"{safe_host}-{port}"


def check_supported(binary: Binary, servers: Sequence[Server]) -> None:
    """Raise UsageError if a setting cannot go in a config file, or if `binary` cannot use a bus port."""
    problems: list[Problem] = []
    for server in servers:
        for name, value in server.settings:
            if not (name + value).isprintable():
                message = f"the setting {mask_password(name)!r} contains a line break or a control character."
                hint = f"fix {SETTINGS}"
                problems.append(server.problem("setting-unusable", message, hint=hint, exit=Exit.USAGE))
    has_fixed_bus_port = binary.is_redis_before(7)
    for server in servers:
        _, bus_port = server.ports
        if has_fixed_bus_port and bus_port != server.port + BUS_OFFSET:
            message = f"{binary.title} cannot use bus port {bus_port}. Before Redis 7.0, the bus port is "
            message += f"always the client port + {BUS_OFFSET}."
            is_default_in_range = server.port + BUS_OFFSET <= _MAX_PORT
            fix = "remove bus_port" if is_default_in_range else f"use a port up to {_MAX_PORT - BUS_OFFSET}"
            hint = f"{fix}, or use a newer server"
            problems.append(server.problem("bus-port-unsupported", message, hint=hint, exit=Exit.USAGE))
    raise_problems(problems)


def check_ports(servers: Sequence[Server]) -> None:
    """Raise NodeFailed with every port that `servers` cannot bind. A server would report only the first."""
    problems: list[Problem] = []
    owner_by_address: dict[tuple[str, int], str] = {}
    for server in servers:
        for port, port_kind in zip(server.ports, ("port", "bus port"), strict=True):
            claimant = f"the {port_kind} of {server.name}"
            # The first claimant of a port owns it.
            owner = owner_by_address.setdefault((server.host, port), claimant)
            if owner != claimant:
                message = f"its {port_kind} {port} is also {owner}."
                hint = "give one of the nodes different ports"
                problems.append(server.problem("port-twice", message, hint=hint, exit=Exit.USAGE))
                continue
            error = bind_error(server.host, port)
            if error is None:
                continue
            if error.errno == errno.EADDRINUSE:
                problem = server.port_in_use_problem(server.host, port)
            else:
                message = f"its {port_kind} {port} cannot be used on {server.host}: {os_error_text(error)}."
                problem = server.problem("port-unusable", message, hint="choose another host or port")
            problems.append(problem)
    if problems:
        raise NodeFailed(*problems)


def bind_error(host: str, port: int) -> OSError | None:
    """Return why a server cannot have this port now, or None if it can."""
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    try:
        with socket.socket(family) as probe:  # fails if the kernel has no IPv6
            # Servers set this too, so that they can use a port that has connections in TIME-WAIT.
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            probe.bind((host, port))
    except OSError as error:
        return error
    # On macOS, that option also allows a bind next to a listener on all addresses, such as a port that Docker
    # has published. The server would then take away that listener's local clients.
    if not process.IS_LINUX:
        with suppress(OSError), socket.create_connection((host, port), timeout=1.0):
            return OSError(errno.EADDRINUSE, os.strerror(errno.EADDRINUSE))
    return None


def unsaved_problem(name: str, reason: str, hint: str) -> Problem:
    """Return the problem for a server that has keys that are not on disk."""
    message = f"{name} has not saved its keys: {reason.rstrip('.')}."
    return node_problem("keys-not-saved", message, name, hint=hint)


def is_listening(host: str, port: int) -> bool:
    """Return whether any process listens on a port."""
    try:
        socket.create_connection((host, port), timeout=1.0).close()
    except OSError as error:
        # Only a refusal shows that nothing listens. A listener with a full queue does not answer at all.
        return not isinstance(error, ConnectionRefusedError)
    return True


def is_answering(server: Server) -> bool:
    """Return whether this server answers, even with an error.

    Raises NodeFailed if a different server answers on its port.
    """
    reply = ""
    with suppress(OSError):
        connection = send(server.endpoint, server.directory, "INFO server", timeout=1.0)
        reply = read_reply(connection)
    if not reply:
        return False
    is_error = reply.startswith("-")
    if is_error or is_info_from(server.directory, reply):
        return True
    raise NodeFailed(server.port_in_use_problem(server.host, server.port))


def is_info_from(directory: Path, info: str) -> bool:
    """Return whether an INFO reply comes from the server in `directory`, judging by its config file path."""
    return f"config_file:{os.path.realpath(directory / CONFIG)}" in info.splitlines()


def send(endpoint: Endpoint, directory: Path, command: str, timeout: float) -> socket.socket:
    """Send a command to the server in `directory`, with the password and TLS that it was started with."""
    config: dict[str, str] = {}
    with suppress(OSError):
        config = dict(read_config(directory))
    if "requirepass" in config:
        # Send the password with its quotes. Inline commands use the same quoting as config files
        # (sdssplitargs in sds.c).
        command = f"AUTH {config['requirepass']}\r\n{command}"
    connection = socket.create_connection(endpoint, timeout)
    if config.get("tls-port") == str(endpoint.port):
        connection = _with_tls(connection, config)
    connection.sendall(f"{command}\r\n".encode(errors="surrogateescape"))
    return connection


def _with_tls(connection: socket.socket, config: Mapping[str, str]) -> socket.socket:
    """Start TLS. If the server's `config` names a certificate, present it as the client's. Raises OSError."""
    import ssl

    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    # Do not verify the server's certificate. The server is on loopback, and callers identify it by its reply.
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    # Prefer the certificate that the server itself presents as a client, if it has a separate one.
    prefix = "tls-client" if "tls-client-cert-file" in config else "tls"
    cert = config.get(f"{prefix}-cert-file")
    key = config.get(f"{prefix}-key-file")
    passphrase = config.get(f"{prefix}-key-file-pass", "")
    if cert and key:
        # Continue without the certificate if it cannot be loaded. Only "tls-auth-clients yes" requires it.
        with suppress(OSError, ValueError):
            context.load_cert_chain(
                certfile=unquote(cert), keyfile=unquote(key), password=unquote(passphrase)
            )
    return context.wrap_socket(connection)


def read_reply(connection: socket.socket) -> str:
    """Return the server's text reply, an error that starts with "-", or "" if there is no reply."""
    with suppress(OSError, ValueError), connection, connection.makefile("rb") as replies:
        # Read up to the first error or text reply. This skips the "+OK" for an AUTH that `send` has added.
        for line in replies:
            # Skip "-ERR AUTH" too. It comes from a different server that has taken this port and has no
            # password. Such a server still answers the actual command.
            if line.startswith(b"-") and not line.startswith(b"-ERR AUTH"):
                return line.decode(errors="replace").strip()
            if line.startswith(b"$"):
                length = int(line.removeprefix(b"$"))
                return replies.read(length).decode(errors="surrogateescape")
    return ""


def any_server_answers(host: str, port: int, *, tls: bool = False) -> bool:
    """Return whether a Redis or Valkey server answers at an address, even with an error such as NOAUTH.

    With `tls`, any server that completes a TLS handshake counts too.
    """
    with suppress(OSError), socket.create_connection((host, port), timeout=1.0) as connection:
        connection.sendall(b"PING\r\n")
        reply_type = connection.recv(1)
        if reply_type in (b"+", b"-"):
            return True
    if tls:
        with suppress(OSError):
            connection = socket.create_connection((host, port), timeout=1.0)
            _with_tls(connection, config={}).close()
            return True
    return False
