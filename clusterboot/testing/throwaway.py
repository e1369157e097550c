"""A throwaway cluster: servers on free ports. A guardian process stops them when this process exits.

    with ThrowawayCluster(topology, binary, settings) as cluster:  # the servers are starting
        cluster.wait()                                             # they answer
        await cluster.form()                                       # they form a cluster that is Ready
        print(cluster.url)

The servers are started before the slow Python imports, so that both happen at the same time. `head_start`
spares the primaries their delay after a start.

The cluster's shape comes from a number of primaries and replicas, or from a topology file. A file provides
names, roles, slots, replicas, zones and `servers`, and the layout is the one that 'clusterboot plan' shows.
The file's addresses are replaced with free loopback ports. Its `bus_port`, `announce`, `auth` and `tls` keys
are dropped. The cluster gets a topology file of its own, which all commands accept.
"""

from __future__ import annotations

import signal
from collections.abc import Iterable, Sequence
from contextlib import AsyncExitStack, ExitStack, suppress
from dataclasses import KW_ONLY, dataclass, field, replace
from functools import cached_property
from importlib import import_module
from pathlib import Path
from typing import TYPE_CHECKING
from urllib.parse import quote

from clusterboot.base.addresses import BUS_OFFSET
from clusterboot.base.deadline import Deadline
from clusterboot.base.option_names import SETTINGS
from clusterboot.base.passwords import LOGIN_SETTINGS, mask_password
from clusterboot.base.wording import count_of, os_error_text
from clusterboot.core.nodes.timeouts import tls_forming_seconds
from clusterboot.errors import (
    Kind,
    NodeFailed,
    OutOfTime,
    Problem,
    UsageError,
    error_from,
    raise_problems,
    usage_error,
)
from clusterboot.local import ipv6
from clusterboot.local.certificates import Certificates
from clusterboot.local.cleanup import remove_directory
from clusterboot.local.guardian_client import GuardianClient
from clusterboot.local.launch import exited_problem, wait_for_servers, with_unprotected_bus
from clusterboot.local.server import (
    Server,
    check_ports,
    check_supported,
    directory_name,
    is_answering,
    is_listening,
)
from clusterboot.local.settings import Setting, merge_settings
from clusterboot.testing.ports import HOST, PORTS, claim, claim_free_ports
from clusterboot.testing.security import SecurityOptions, choose_password, install_certificates
from clusterboot.topology import MAX_NODES, RESERVED_SETTINGS, Auth, Credential, Node, Tls, Topology
from clusterboot.wire.open_files import raise_nofile_limit

if TYPE_CHECKING:
    from clusterboot.core.results import UpResult
    from clusterboot.local.binary import Binary
    from clusterboot.wire.ask import Asker
    from clusterboot.wire.traffic import OnExchange

# The variables of `ThrowawayCluster.environment` that not every cluster has.
SECURITY_VARIABLES = (
    "CLUSTERBOOT_PASSWORD",
    "CLUSTERBOOT_TLS_CA",
    "CLUSTERBOOT_TLS_CERT",
    "CLUSTERBOOT_TLS_KEY",
)
# Files in the cluster's directory.
TOPOLOGY_FILE = "topology.yaml"
PASSWORD_FILE = "password"  # noqa: S105 (not a password)
# The client ports whose bus port is a valid port too.
_USABLE_PORTS = range(1, 65536 - BUS_OFFSET)
# These settings are not allowed, because clusterboot and the replicas could no longer log in.
_AUTH_SETTINGS = (*LOGIN_SETTINGS, "masteruser", "aclfile")
# Another program can take a port between our check and the server's bind. The server then retries on another
# port. Each server adds this many retries to a budget that all servers share.
_RETRIES_PER_SERVER = 5
_DEFAULT_SECONDS = 60.0
# Max seconds for killed servers to exit.
_EXIT_SECONDS = 5.0
# After the timeout, a cluster gets this many seconds to show that it is Ready after all.
_LAST_LOOK_SECONDS = 5.0


def new_topology(primaries: int, replicas: int) -> Topology:
    """Return a topology on placeholder ports with `replicas` per primary. Raises UsageError if invalid."""
    total = primaries * (1 + replicas)
    if primaries < 1 or replicas < 0 or total > MAX_NODES:
        shape = f"{count_of(primaries, 'primary', 'primaries')} with {count_of(replicas, 'replica')} each"
        hint = "use at least one primary, and zero or more replicas"
        raise usage_error(f"cannot form a cluster of 1 to {MAX_NODES} nodes from {shape}.", hint)
    nodes = (Node(name=f"{HOST}:{port}", host=HOST, port=port) for port in PORTS[:total])
    return Topology(tuple(nodes), replicas=replicas)


def topology_on_ports(topology: Topology, ports: Sequence[int]) -> Topology:
    """Return the topology with roles and slots assigned, and with its nodes on `ports`, in order.

    A node that is named after its address gets its new address as its name.
    """
    from clusterboot.core.plan.placement import place_nodes

    pairs = list(zip(topology.nodes, ports, strict=True))
    new_name_by_old_name = {}
    for node, port in pairs:
        new_name_by_old_name[node.name] = f"{HOST}:{port}" if node.name == node.address else node.name
    places = place_nodes(topology).places if topology.slots != "none" else {}
    nodes = []
    for node, port in pairs:
        new_name = new_name_by_old_name[node.name]
        moved = Node(name=new_name, host=HOST, port=port, zone=node.zone, weight=node.weight)
        if place := places.get(node.name):
            slots = place.slots if place.role == "primary" else None
            primary = new_name_by_old_name.get(place.primary) if place.primary else None
            moved = moved._replace(role=place.role, replica_of=primary, slots=slots)
        nodes.append(moved)
    hub = new_name_by_old_name.get(topology.hub) if topology.hub else None
    return topology._replace(nodes=tuple(nodes), hub=hub, tls=None, retire=(), warnings=())


def parse_settings(lines: Iterable[str], option: str = "--set") -> list[Setting]:
    """Return the settings in the "name=value" `lines` of an `option`. Raises UsageError if one is invalid."""
    settings = []
    problems: list[Problem] = []
    for line in lines:
        name, equals, value = line.partition("=")
        if equals and name.strip():
            settings.append((name, value))
        else:
            message = f"{option} expects NAME=VALUE, not {mask_password(line)!r}."
            problems += usage_error(message, "use a form such as maxmemory=64mb").problems
    raise_problems(problems)
    return settings


def server_settings(defaults: Iterable[Setting], overrides: Iterable[Setting]) -> tuple[Setting, ...]:
    """Return the `defaults` with the user's `overrides`. Raises UsageError if a setting is not allowed."""
    normalized = [(name.strip().lower(), value.strip()) for name, value in overrides]
    settings = merge_settings(defaults, normalized)
    problems: list[Problem] = []

    def refuse(message: str, hint: str = "remove this setting") -> None:
        problems.extend(usage_error(message, hint).problems)

    for name, value in settings:
        sets_default_user = name == "user" and _user_name(value) == "default"
        if name in RESERVED_SETTINGS:
            refuse(f"{name} is set by clusterboot, because {RESERVED_SETTINGS[name]}.")
        elif name in _AUTH_SETTINGS or sets_default_user:
            what = "the user default" if name == "user" else name
            hint = "remove it, and use --password-env or --password-file; the setting 'user' adds other users"
            refuse(f"{what} cannot be set, because clusterboot and the replicas have to log in.", hint)
    raise_problems(problems)
    return settings


def _user_name(user_setting: str) -> str:
    name, _, _ = user_setting.partition(" ")
    return name.strip("\"'")


def directory_error(error: OSError) -> UsageError:
    """Return the error for a failure to write to a throwaway cluster's directory."""
    message = f"the servers' directory cannot be used: {os_error_text(error)}."
    hint = "set TMPDIR to a writable directory that has free space"
    return UsageError.of("state-folder", message, hint=hint)


def _empty_directory(server: Server) -> None:
    """Leave a stopped server only a new config file, and its log, which may tell why a test has failed."""
    set_aside = server.directory.with_suffix(".log")
    with suppress(FileNotFoundError):
        server.log.replace(set_aside)
    remove_directory(str(server.directory))
    server.write_config()
    with suppress(FileNotFoundError):
        set_aside.replace(server.log)


@dataclass(eq=False, repr=False)  # no repr, because the settings may contain a passphrase
class ThrowawayCluster:
    """A context manager that starts a throwaway cluster's servers, and removes everything on exit.

    Entering it raises UsageError for unusable settings, and NodeFailed if there are no free ports.
    """

    topology: Topology  # provides the cluster's shape, not its addresses
    binary: Binary
    settings: tuple[Setting, ...] = ()  # for all servers
    _: KW_ONLY
    security: SecurityOptions = field(default_factory=SecurityOptions)
    timeout: float | None = None  # see `seconds`
    first_port: int | None = None  # the nodes get consecutive ports from here; None means any free ports
    runs_command: bool = False  # whether a user's command will run against the cluster
    result: UpResult | None = None
    password: str | None = None
    tls: Tls | None = None  # how clients connect
    _servers: list[Server] = field(default_factory=list)
    _head_start: set[int] = field(default_factory=set)  # the positions of the servers that get one
    _claims: ExitStack = field(default_factory=ExitStack)  # on the ports

    def __enter__(self) -> ThrowawayCluster:
        self._deadline = Deadline(self.seconds)
        self.password = choose_password(self.security, self.seconds)
        raise_nofile_limit(2 * len(self.topology.nodes))  # a claim and a connection for each node
        with ExitStack() as on_error:
            on_error.enter_context(self._claims)
            ports = self._claim_ports()
            try:
                self.guardian = GuardianClient(self.binary.path, runs_command=self.runs_command)
                on_error.callback(self.guardian.close)
                self.directory = self.guardian.directory
                self._start_servers(ports)
            except OSError as error:
                raise directory_error(error) from None
            on_error.pop_all()  # there was no error, so the guardian and the claims stay open
        return self

    def _start_servers(self, ports: Sequence[int]) -> None:
        self._servers = [self._new_server(port) for port in ports]
        check_supported(self.binary, self._servers)
        if self.first_port is None:
            from clusterboot.testing.head_start import nodes_for_head_start

            # Fixed ports get no head start, because clients may already be waiting for them.
            self._head_start = nodes_for_head_start(self.topology, self.binary, self.settings)
        else:
            check_ports(self._servers)  # `claim_free_ports` does that for the ports that it chooses
        if self.security.uses_tls:
            self.tls = install_certificates(self.security, self.settings, self.directory)
        for index, server in enumerate(self._servers):
            self._start(index, server)

    def __exit__(self, *exc: object) -> None:
        with self._claims:
            self.guardian.close()

    def attach(self, directory: Path, server_settings: Sequence[Sequence[Setting]]) -> None:
        """Attach to the running cluster that another process keeps in `directory`, instead of starting one.

        Do not use this object as a context manager afterward. `topology` must come from that cluster's file.
        `server_settings` has the settings of each server.
        """
        self.directory = directory
        self.real_topology = self.topology
        self.password = choose_password(self.security, self.seconds)
        self.tls = self.topology.tls
        self._servers = [
            replace(self._new_server(node.port), settings=tuple(settings))
            for node, settings in zip(self.topology.nodes, server_settings, strict=True)
        ]

    @property
    def servers(self) -> tuple[Server, ...]:
        """The servers, in topology order. They are final after `wait`."""
        return tuple(self._servers)

    @property
    def server_settings(self) -> list[tuple[Setting, ...]]:
        """The settings of each server, including those that clusterboot has added."""
        return [server.settings for server in self._servers]

    @property
    def seconds(self) -> float:
        """The time limit for starting the cluster. The default is that of `up`."""
        node_count = len(self.topology.nodes)
        tls_seconds = tls_forming_seconds(node_count) if self.security.uses_tls else 0.0
        return self.timeout or max(_DEFAULT_SECONDS, node_count, tls_seconds)

    @property
    def credentials(self) -> dict[str, Credential]:
        """The login for each node by name. It has no username, so the default user logs in."""
        return dict.fromkeys(self.real_topology.names, (None, self.password))

    @property
    def addresses(self) -> tuple[str, ...]:
        """`host:port` for every node, in topology order."""
        return tuple(f"{HOST}:{server.port}" for server in self._servers)

    @property
    def file(self) -> Path:
        """The cluster's topology file, which exists once the cluster is formed."""
        return self.directory / TOPOLOGY_FILE

    @property
    def logs(self) -> list[Path]:
        """The servers' log files."""
        return [server.log for server in self._servers]

    @property
    def url(self) -> str:
        """The URL of the first node that starts as a primary. Call `wait` first."""
        primary_addresses = (node.address for node in self.real_topology.nodes if node.role == "primary")
        address = next(primary_addresses, self.addresses[0])
        # Name the default user, because redis-cli fails to log in with an empty username.
        login = f"default:{quote(self.password, safe='')}@" if self.password else ""
        scheme = "rediss" if self.tls else "redis"
        return f"{scheme}://{login}{address}"

    @property
    def environment(self) -> dict[str, str]:
        """The environment variables that tell a program how to reach the cluster."""
        nodes = ",".join(self.addresses)
        variables = {
            "CLUSTERBOOT_NODES": nodes,
            "REDIS_CLUSTER_NODES": nodes,
            "CLUSTERBOOT_URL": self.url,
            "REDIS_URL": self.url,
            "CLUSTERBOOT_TOPOLOGY": str(self.file),
        }
        if self.password:
            variables["CLUSTERBOOT_PASSWORD"] = self.password
        if self.tls:
            variables["CLUSTERBOOT_TLS_CA"] = str(self.tls.ca)
            variables["CLUSTERBOOT_TLS_CERT"] = str(self.tls.cert)
            variables["CLUSTERBOOT_TLS_KEY"] = str(self.tls.key)
        return variables

    def wait(self) -> None:
        """Wait until every server answers. A server whose random port was taken restarts on another port.

        Raises NodeFailed if a server dies. Raises OutOfTime once `seconds` have passed since the
        servers were started.
        """
        import_module("clusterboot.wire.client")  # `form` needs it, and the servers take as long to start
        has_random_ports = self.first_port is None
        retries_left = _RETRIES_PER_SERVER * len(self._servers) if has_random_ports else 0

        def check(server: Server) -> Server | None:
            """Return None if the server answers. Otherwise return the server, or its replacement."""
            nonlocal retries_left
            self.guardian.poll()
            index = self._servers.index(server)
            try:
                if self._probe(index):
                    return None
            except NodeFailed as error:
                retries_left -= 1
                may_retry = error.problems[0].kind is Kind.PORT_TAKEN and retries_left >= 0
                if not may_retry:
                    raise
                self._start_on_another_port(index)
            return self._servers[index]  # a new object if the server was restarted above

        wait_for_servers(self._servers, check, self._deadline)

    def _probe(self, index: int) -> bool:
        """Return whether a server answers.

        If the server exited because it needs the setting `BUS_PROTECTED_MODE`, restart it with that setting.
        If it exited for any other reason, raise an error.
        """
        server = self._servers[index]
        if server.port not in self.guardian.server_exits:
            return is_answering(server)
        if reconfigured_server := with_unprotected_bus(server):
            self._start(index, reconfigured_server)
            return False
        status = self.guardian.server_exits[server.port]
        raise error_from([exited_problem(server, status)])

    async def form(self, on_exchange: OnExchange | None = None) -> UpResult:
        """Form the cluster and return once it is Ready. Call `wait` first.

        The time limit counts from when the servers started. `on_exchange` is called for each command to a
        node. Raises the same errors as `up`.
        """
        from clusterboot.testing.head_start import head_start
        from clusterboot.wire.client import Fleet

        topology = self.real_topology
        fleet = Fleet(topology, lambda node: (None, self.password), on_exchange=on_exchange)
        try:
            async with AsyncExitStack() as stack:
                if self._head_start:
                    await stack.enter_async_context(
                        head_start(fleet, topology, self.binary, self._head_start)
                    )
                self.result = await self._up_in_time(fleet)
        finally:
            self._head_start = set()  # from now on, clients know these ports, even after `start_over`
            await fleet.close()
        return self.result

    async def _up_in_time(self, fleet: Asker) -> UpResult:
        try:
            return await self._up(fleet, self._deadline)
        except OutOfTime as error:
            from clusterboot.core.status import status

            # On a busy machine, it may be only this process that was late.
            last_look = await status(self.real_topology, fleet, _LAST_LOOK_SECONDS)
            if not last_look.ready:
                # Replace the usual hint to rerun `up`, because the servers will be gone.
                hint = "allow more time with --timeout" if self._deadline.expired else f"check {SETTINGS}"
                headline, *reasons = error.problems
                raise OutOfTime(headline.with_hint(hint), *reasons) from None
            # Run `up` again for its result, and to revert any setting that is still lowered.
            return await self._up(fleet, Deadline(max(self.seconds, _DEFAULT_SECONDS)))

    async def _up(self, fleet: Asker, deadline: Deadline) -> UpResult:
        from clusterboot.core.up.up import UpRequest, up

        # The request has no `helper`, the process that would revert lowered settings if this process were
        # killed. In that case, the guardian stops the servers anyway.
        request = UpRequest(
            self.real_topology,
            fleet,
            report=lambda _: None,
            deadline=deadline,
            boost=self.real_topology.boost,
            local=True,
            no_clients=bool(self._head_start),
        )
        return await up(request)

    def start_over(self) -> None:
        """Replace all servers with new, empty ones on the same ports, and wait until they answer.

        Call `form` next. Raises NodeFailed if a server cannot start, and OutOfTime.
        """
        from clusterboot.local.own_servers import own_servers

        self._deadline = Deadline(self.seconds)
        servers = own_servers(self.file, self.real_topology, self.credentials)
        own_by_server = dict(zip(self._servers, servers.values(), strict=True))

        def if_running(server: Server) -> Server | None:
            is_running = own_by_server[server].pid is not None or is_listening(*server.endpoint)
            return server if is_running else None

        def if_starting(server: Server) -> Server | None:
            return server if own_by_server[server].is_starting() else None

        for own in own_by_server.values():
            own.signal(signal.SIGKILL)
        with suppress(OutOfTime):  # `check_ports` then names the port that is still in use
            wait_for_servers(self._servers, if_running, Deadline(_EXIT_SECONDS))
        for server, own in own_by_server.items():
            try:
                _empty_directory(server)
                own.check_ports()
                own.start()
            except OSError as error:
                raise directory_error(error) from None
        wait_for_servers(self._servers, if_starting, self._deadline)

    @property
    def logs_by_file_name(self) -> dict[str, Path]:
        """The logs that exist, by the name that each one gets from --keep-logs."""
        logs = {}
        for node, server in zip(self.topology.nodes, self._servers, strict=True):
            has_own_name = node.name != node.address
            # CI artifact names cannot contain ":". Using "+" is safe, because no node name contains it.
            name = node.name.replace(":", "+") if has_own_name else directory_name(server.host, server.port)
            if server.log.exists():
                logs[f"{name}.log"] = server.log
        return logs

    @property
    def secrets(self) -> tuple[str, ...]:
        """What must be masked in the logs. It is the same for all servers."""
        return self._servers[0].secrets

    @cached_property
    def real_topology(self) -> Topology:
        """The topology with the servers' ports, which are final after `wait`. Its first use writes `file`."""
        from clusterboot.disk.topology_file import write
        from clusterboot.topology.writer import throwaway_yaml

        topology = topology_on_ports(self.topology, [server.port for server in self._servers])
        auth = None
        if self.password:
            password_file = self.directory / PASSWORD_FILE
            write(password_file, f"{self.password}\n", replace=False)
            password_file.chmod(0o600)
            auth = Auth(password_file=password_file)
        nodes = tuple(node._replace(auth=auth) for node in topology.nodes)
        topology = topology._replace(nodes=nodes, tls=self.tls)
        write(self.file, throwaway_yaml(topology, auth), replace=False)
        return topology

    def _claim_ports(self) -> Sequence[int]:
        count = len(self.topology.nodes)
        first = self.first_port
        if first is None:
            return claim_free_ports(count, self._claims)
        last = first + count - 1
        if first not in _USABLE_PORTS or last not in _USABLE_PORTS:
            message = f"{count_of(count, 'node')} cannot start at port {first}: each also needs the port "
            message += f"{BUS_OFFSET} higher, for the cluster bus."
            highest_first = _USABLE_PORTS[-1] - (count - 1)
            raise usage_error(message, f"use a first port from 1 to {highest_first}")
        ports = range(first, last + 1)
        for port in ports:
            claim(port, self._claims)  # if that fails, the user's choice still holds
        return ports

    def _new_server(self, port: int) -> Server:
        directory = self.directory / str(port)
        defaults = {}
        if "cluster-announce-ip" in self.binary.optional_settings:
            # Announce the host. A node learns its address from its peers, so the only node of a cluster would
            # otherwise give clients an empty host.
            defaults["cluster-announce-ip"] = HOST
        if self.security.uses_tls:
            defaults.update(Certificates.inside(self.directory).settings)
        settings = merge_settings(defaults.items(), self.settings)
        server = Server(
            name=f"{HOST}:{port}",
            host=HOST,
            port=port,
            directory=directory,
            settings=settings,
            password=self.password,
            tls=self.security.uses_tls,
        )
        # Only a port that is known in advance appears as localhost:PORT in a suite's configuration.
        return server if self.first_port is None else ipv6.with_ipv6(server, self.binary)

    def _start(self, index: int, server: Server) -> None:
        self._servers[index] = server
        server.write_config()
        ipv6.choose_bind(server)
        if index in self._head_start:
            from clusterboot.testing.head_start import start_as_replica

            start_as_replica(server)
        self.guardian.send("start", server.port)

    def _start_on_another_port(self, index: int) -> None:
        self.guardian.send("stop", self._servers[index].port)
        [port] = claim_free_ports(1, self._claims)
        self._start(index, self._new_server(port))
