"""Hints for users who type a command or an option of another tool.

The tools are redis-cli, docker compose, kubectl, terraform and systemctl.
"""

from __future__ import annotations

# Each key in these tables lists one or more commands or options, separated by spaces.
COMMAND_HINTS = {
    "create apply": "run 'clusterboot init HOST:PORT...' to write a topology file, then 'clusterboot up'",
    "start": "'clusterboot up --spawn' starts local servers and forms the cluster",
    "stop": "'clusterboot down --keep-data' stops local servers; 'clusterboot up --spawn' restarts them",
    "delete destroy rm": "'clusterboot down' stops servers started by 'up --spawn', and deletes their keys",
    "restart upgrade": "'clusterboot roll TOPOLOGY -- COMMAND' restarts the nodes one at a time",
    "check info describe nodes": "run 'clusterboot status HOST:PORT' or 'clusterboot status'",
    "list ps": "'clusterboot ls' lists local clusters; 'clusterboot status HOST:PORT' lists cluster nodes",
    "exec cli": "'clusterboot call TOPOLOGY -- COMMAND' sends one command to every node",
    "fix reshard rebalance": "run 'clusterboot up --rebalance'; 'init --from HOST:PORT' writes the topology",
    "import sync": "'clusterboot migrate SOURCE TARGET.yaml' moves a live server or cluster into a cluster",
    "diff verify": "'clusterboot compare SOURCE TARGET' compares the keys of two servers or clusters",
    "add-node": "list the node under 'nodes' in the topology file, and run 'clusterboot up --rebalance'",
    "del-node": "list the node under 'retire' in the topology file, and run 'clusterboot up --rebalance'",
}
# The commands that connect only through a topology file, and accept no HOST:PORT in its place.
_CONNECT_BY_FILE = "up down roll call backup"
_SET_AUTH = (
    "put the password in an environment variable, and name it in 'password_env' under 'auth' in the topology"
)
_SET_USER = "set 'username' under 'auth' in the topology"
# Maps each group of options to its hints, by clusterboot command. If a command is not listed, it has no
# equivalent for those options. In a hint, {} stands for the command.
OPTION_HINTS = {
    "-p --host --port": {
        "status": "give the node as HOST:PORT, as in 'clusterboot status 127.0.0.1:7001'",
        "init": "give the nodes as HOST:PORT, as in 'clusterboot init 127.0.0.1:7001-7006'",
        "restore compare migrate": "give a live source as HOST:PORT, and the target as its topology file",
        "roll call": "choose a node of the topology with --node HOST:PORT",
        "up down backup plan validate": "list the addresses under 'nodes' in the topology file",
        "run": "use --port FIRST; without it, 'run' picks free ports and lists them in CLUSTERBOOT_NODES",
    },
    "-a --pass --password --password-env --password-file --askpass": {
        "init": "put the password in an environment variable, and name it with --password-env",
        "status restore compare migrate": f"{_SET_AUTH} or, for HOST:PORT, with --password-env",
        _CONNECT_BY_FILE: f"{_SET_AUTH}; or use --ask-pass",
        "run": "use --password-env NAME for a password in a variable, or --auth for a random one",
    },
    "--user --username": {
        "init": "use --username",
        "status restore compare migrate": f"{_SET_USER} or, for HOST:PORT, use --username",
        _CONNECT_BY_FILE: _SET_USER,
    },
    "--tls --cacert --cert --key --tls-ca --tls-cert --tls-key": {
        "init": "use --tls-ca, --tls-cert and --tls-key",
        f"status {_CONNECT_BY_FILE}": (
            "set 'tls' in the topology; 'clusterboot init --from HOST:PORT --tls' writes it"
        ),
        "restore compare migrate": "set 'tls' in the topology; a source with TLS needs its own topology file",
        "run": "use --tls-ca, --tls-cert and --tls-key for your own certificates, or --tls for new ones",
    },
    "--replicas --cluster-replicas": {
        "init run": "use --replicas N",
        "up plan": "set 'replicas' in the topology, or run 'clusterboot init --replicas N'",
    },
    "-n --db --database": {
        "restore": "use --database N",
        "migrate": "omit it: 'migrate' takes database 0, and 'clusterboot restore --database N' takes others",
        "backup": "omit it: a backup has all keys, and 'clusterboot restore --database N' takes one database",
    },
    "--pattern --prefix --match": {
        "restore": "use --match, as in --match 'tenant:42:*'",
        "migrate": "omit it: 'migrate' takes all keys, and 'clusterboot restore --match PATTERN' takes some",
        "backup": "omit it: a backup has all keys, and 'clusterboot restore --match PATTERN' takes some",
    },
    "--json": {
        f"status init validate plan restore compare migrate ls explain {_CONNECT_BY_FILE}": "use '-o json'",
        "run": "use --info FILE, which writes the node list as JSON",
    },
    "-f --file": {
        "up down status init validate plan": "give the file without an option, as in 'clusterboot {} FILE'",
        "roll call run": "give the file without an option, as in 'clusterboot {} FILE -- COMMAND'",
        "backup": "give the file without an option, as in 'clusterboot backup FILE DIR'",
        "restore": "give the files without an option, as in 'clusterboot restore SOURCE TARGET.yaml'",
    },
}


def equivalent(word: str, command: str | None) -> str | None:
    """Return the hint for an unknown command, or for an option that `command` does not have."""
    for options, hints in OPTION_HINTS.items():
        if word in options.split():
            return _option_hint(hints, command)
    for foreign_commands, hint in COMMAND_HINTS.items():
        if word in foreign_commands.split():
            return hint
    return None


def _option_hint(hints: dict[str, str], command: str | None) -> str | None:
    """Return the hint for `command`. If `command` is None, return the hint for the first listed command."""
    if not command:
        first_commands, first_hint = next(iter(hints.items()))
        return first_hint.format(first_commands.split()[0])
    for commands, hint in hints.items():
        if command in commands.split():
            return hint.format(command)
    return None
