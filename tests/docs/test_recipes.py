"""The recipes for passwords, certificates and Valkey, word for word, on servers with config files."""

import os
import re
import shutil
import signal
import ssl
import subprocess
import sys
import threading
from collections import Counter
from contextlib import contextmanager, suppress
from itertools import chain
from random import choice, randrange

import pytest
import yaml
from redis import AuthenticationError, Redis, RedisError
from redis.backoff import NoBackoff
from redis.exceptions import MovedError
from redis.retry import Retry

from clusterboot.render.manual import read_topics
from tests.clients.exact_client import ExactClient
from tests.conftest import need
from tests.docs.pages import blocks
from tests.harness.certs import Pki
from tests.harness.cli import environment, program, runs
from tests.harness.marked import wait_until
from tests.harness.resp import Connection
from tests.harness.servers import binary
from tests.harness.threads import repeating

pytestmark = pytest.mark.server

OLD = "open-sesame"
NEW = 'it\'s "new" $now'
# With `appendfsync everysec`, a server on a busy disk delays its writes, and a kill would lose them.
CONFIG = """
bind {host}
cluster-announce-ip {host}
cluster-enabled yes
cluster-node-timeout 3000
repl-diskless-sync-delay 0
protected-mode no
appendonly yes
appendfsync no
daemonize yes
dir {home}/{service}
pidfile {home}/pid
logfile {home}/log
"""
# Each host is a directory, which stands in for its /var/lib.
SSH = 'cd "$1" && eval "$(echo "$2" | sed s,/var/lib/,,g)"'
SYSTEMCTL = """
case $1 in
enable) "./$3" "$PWD/$3.conf" ;;
disable) pid=$(cat pid); kill "$pid"; while ps -o stat= -p "$pid" | grep -qv Z; do sleep 0.05; done ;;
esac
"""


def recipe(section):
    return blocks(read_topics()[section].markdown, "sh")


class Hosts:
    """Six hosts on a loopback network. `login` has the options with which the application connects."""

    def __init__(self, directory):
        self.directory = directory
        network = f"127.{randrange(10, 250)}.{randrange(1, 250)}"
        self.ips = [f"{network}.{number}" for number in range(1, 7)]
        self.addresses = [f"{ip}:6379" for ip in self.ips]
        self.login = {}
        program(directory / "clusterboot", f'exec "{sys.executable}" -m clusterboot "$@"')
        for name, script in {"ssh": SSH, "systemctl": SYSTEMCTL, "sudo": '"$@"', "chown": ":"}.items():
            program(directory / name, script)

    def install(self, service, kind, settings=""):
        for ip in self.ips:
            home = self.directory / ip
            (home / service).mkdir(parents=True)
            program(home / f"{service}-server", f'exec "{binary(need(kind))}" "$@"')
            config = CONFIG.format(host=ip, home=home, service=service)
            (home / f"{service}-server.conf").write_text(config + settings)

    def run(self, script, status=0):
        env = environment() | {"PATH": f"{self.directory}:{os.environ['PATH']}", "NEW": NEW}
        env["REDIS_PASSWORD"] = self.login.get("password", "")
        command = ["bash", "-ec", script.replace("/etc/redis", str(self.directory))]
        done = subprocess.run(
            command, cwd=self.directory, env=env, capture_output=True, text=True, timeout=300
        )
        assert done.returncode == status, f"{script}\n{done.stdout}\n{done.stderr}"
        return done.stdout + done.stderr

    def start_all(self):
        for ip in self.ips:
            self.run(f"ssh {ip} 'systemctl enable --now redis-server'")

    def form(self, options=""):
        self.start_all()
        self.run(f"clusterboot init orders.yaml {' '.join(self.addresses)} {options}")
        self.run("clusterboot up orders.yaml --wait 30")

    def restart(self, ip):
        """Restart a server from its files, and wait until it replicates again."""
        self.run(f"ssh {ip} 'systemctl disable --now redis-server && systemctl enable --now redis-server'")
        self.run("clusterboot status orders.yaml --wait 60")

    def kill_and_restart_all(self):
        pids = [int((self.directory / ip / "pid").read_text()) for ip in self.ips]
        for pid in pids:
            os.killpg(pid, signal.SIGKILL)
        wait_until(lambda: not any(map(runs, pids)), "the servers have exited")
        self.start_all()
        self.run("clusterboot status orders.yaml --wait 60")

    def client(self, ip, **login):
        return Redis(ip, protocol=2, retry=Retry(NoBackoff(), 0), **{"port": 6379} | self.login | login)

    def call_all(self, *command):
        replies = []
        for ip in self.ips:
            with self.client(ip) as client:
                replies.append(client.execute_command(*command))
        return replies

    def accepting(self, password, user=None):
        accepted = []
        for ip in self.ips:
            with suppress(AuthenticationError), self.client(ip, username=user, password=password) as client:
                client.ping()
                accepted.append(ip)
        return accepted

    def listening_on(self, port):
        listening = []
        for ip in self.ips:
            with suppress(ConnectionRefusedError), Connection(f"{ip}:{port}"):
                listening.append(ip)
        return listening

    def presented_certificates(self):
        certificates = set()
        for ip in self.ips:
            certificates.add(ssl.get_server_certificate((ip, 6379)))
            certificates.add(ssl.get_server_certificate((ip, 16379)))
        return certificates


class Application:
    """Logs in again for every request and never retries, so it notices any moment in which a login fails."""

    def __init__(self, hosts, **login):
        self._hosts = hosts
        self._login = login
        self._busy = threading.Lock()
        self._written = []
        self._failures = []

    @contextmanager
    def writing(self):
        with repeating(self._write, lambda: 0.05):
            self._wait_for_writes()
            yield
            self._wait_for_writes()
        assert self._failures == []

    def switch(self, **login):
        with self._busy:
            self._login |= login

    def lost_writes(self):
        """Return the acknowledged keys that are not on both nodes of their shard."""
        copies = Counter(chain(*self._hosts.call_all("KEYS", "*")))
        return [key for key in self._written if copies[key.encode()] != 2]

    def _wait_for_writes(self):
        target = len(self._written) + 6
        wait_until(lambda: self._failures or len(self._written) >= target, "the application writes")

    def _write(self):
        key = f"key:{len(self._written)}"
        try:
            with self._busy:
                self._request("SET", key, 1)
            self._written.append(key)
        except RedisError as error:
            self._failures.append(error)

    def _request(self, *command):
        try:
            return self._send(choice(self._hosts.ips), command)
        except MovedError as moved:
            return self._send(moved.host, command, port=moved.port)

    def _send(self, ip, command, **login):
        with self._hosts.client(ip, **self._login | login) as client:
            return client.execute_command(*command)


@pytest.fixture
def hosts(tmp_path):
    yield Hosts(tmp_path)
    for pidfile in tmp_path.glob("*/pid"):
        with suppress(ProcessLookupError):
            os.killpg(int(pidfile.read_text()), signal.SIGKILL)


@pytest.mark.parametrize(
    ("kind", "has_aclfile"), [("redis62", False), ("redis810", True), ("valkey91", False)]
)
def test_change_the_password(hosts, kind, has_aclfile):
    settings = f"requirepass {OLD}\nmasterauth {OLD}\n"
    add_new, remove_old = recipe("security/change-the-password")
    if has_aclfile:
        settings += "aclfile users.acl\n"
        add_new += "clusterboot call orders.yaml -- ACL SAVE"
        remove_old += "clusterboot call orders.yaml -- ACL SAVE"
    hosts.install("redis", kind, settings)
    for data_directory in hosts.directory.glob("*/redis"):
        (data_directory / "users.acl").write_text(f"user default on >{OLD} ~* &* +@all\n")
    hosts.login = {"password": OLD}
    hosts.form("--password-env REDIS_PASSWORD")

    output = hosts.run(add_new)
    hosts.restart(hosts.ips[3])
    assert hosts.accepting(OLD) == hosts.accepting(NEW) == hosts.ips

    output += hosts.run(remove_old)
    hosts.login = {"password": NEW}
    hosts.run("clusterboot call orders.yaml -- CLIENT KILL USER default")
    hosts.restart(hosts.ips[4])
    assert hosts.accepting(OLD) == []
    assert hosts.accepting(NEW) == hosts.ips
    assert not re.search(f"{OLD}|{re.escape(NEW)}|warning", output)


@pytest.mark.parametrize(
    ("kind", "user", "has_aclfile"),
    [("redis62", "orders", False), ("redis810", "orders", True), ("valkey91", "default", False)],
)
def test_an_application_gets_a_new_password_without_a_failed_request(hosts, kind, user, has_aclfile):
    section = "change-the-password" if user == "default" else "change-an-applications-password"
    add_new, remove_old = recipe(f"security/{section}")
    settings = f"requirepass {OLD}\nmasterauth {OLD}\n"
    users = f"user orders on >{OLD} ~* &* +@all\n"
    hosts.install("redis", kind, settings + ("aclfile users.acl\n" if has_aclfile else users))
    for data_directory in hosts.directory.glob("*/redis"):
        (data_directory / "users.acl").write_text(f"user default on >{OLD} ~* &* +@all\n{users}")
    hosts.login = {"password": OLD}
    hosts.form("--password-env REDIS_PASSWORD")
    if has_aclfile:
        add_new, remove_old = (block.replace("CONFIG REWRITE", "ACL SAVE") for block in (add_new, remove_old))

    application = Application(hosts, username=user, password=OLD)
    with application.writing():
        # The second block needs the variables of the first.
        hosts.run(f"{add_new.strip()} && declare -p NEW ${{HASH:+HASH}} > variables")
        assert hosts.accepting(OLD, user) == hosts.accepting(NEW, user) == hosts.ips
        application.switch(password=NEW)
        assert "warning" not in hosts.run(f". ./variables\n{remove_old}")
    if user == "default":
        hosts.login = {"password": NEW}
    hosts.kill_and_restart_all()
    assert hosts.accepting(OLD, user) == []
    assert hosts.accepting(NEW, user) == hosts.ips
    assert application.lost_writes() == []


@pytest.mark.parametrize("kind", ["redis70", "valkey80"])
def test_close_the_plain_port(hosts, kind, monkeypatch):
    pki = Pki(hosts.directory)
    monkeypatch.setenv("SSL_CERT_FILE", str(pki.ca))  # or each connection would load all the system's CAs
    pki.issue("node", ips=hosts.ips)
    files = " ".join(pki.server_options).replace("--tls", "\ntls")
    # The config files are as they are after a switch to TLS.
    settings = "tls-port 6380\ncluster-port 16379\ntls-cluster yes\ntls-replication yes\ntls-auth-clients no"
    hosts.install("redis", kind, settings + files)
    hosts.form()
    [close] = recipe("security/close-the-plain-port")
    file = hosts.directory / "orders.yaml"
    file.write_text(f"{file.read_text().replace(':6379', ':6380')}tls: {{ca: ca.pem}}\n")
    hosts.login = {"port": 6380, "ssl": True, "ssl_ca_certs": pki.ca}

    application = Application(hosts)
    with application.writing(), Connection(hosts.addresses[0]) as plain:
        assert "warning" not in hosts.run(close)
        assert plain.call("PING") == "PONG"
        assert hosts.listening_on(6379) == []
    hosts.kill_and_restart_all()
    assert hosts.listening_on(6379) == []
    assert hosts.listening_on(16379) == hosts.ips
    assert application.lost_writes() == []


@pytest.fixture(params=["redis70", "valkey80"])
def pki(hosts, request):
    """The certificates of a cluster that uses only TLS, and requires client certificates."""
    pki = Pki(hosts.directory)
    pki.issue("node", ips=hosts.ips)
    cert, key = pki.issue("client")
    files = " ".join(pki.server_options).replace("--tls", "\ntls")
    hosts.install(
        "redis", request.param, f"port 0\ntls-port 6379\ntls-cluster yes\ntls-replication yes{files}"
    )
    hosts.login = {"ssl": True, "ssl_ca_certs": pki.ca, "ssl_certfile": cert, "ssl_keyfile": key}
    hosts.form(f"--tls-ca {pki.ca} --tls-cert {cert} --tls-key {key}")
    return pki


def test_renew_the_certificates(hosts, pki):
    [reload] = recipe("security/renew-the-certificates")
    with hosts.client(hosts.ips[0]) as client:
        connection_id = client.client_id()
        renewed, key = pki.issue("node", ips=hosts.ips)
        hosts.run(reload)
        assert hosts.presented_certificates() == {renewed.read_text()}
        assert client.client_id() == connection_id

    shutil.copy(hosts.directory / "client.key", key)
    hosts.run(reload, status=5)
    assert hosts.presented_certificates() == {renewed.read_text()}

    hosts.run("cat other-ca.pem >> ca.pem")
    pki.issue("node", ips=hosts.ips)
    hosts.run(reload)
    from_new_ca, _ = pki.issue("node", ips=hosts.ips, ca="other-ca")
    hosts.run(reload)
    hosts.restart(hosts.ips[3])
    assert hosts.presented_certificates() == {from_new_ca.read_text()}


def test_renew_certificates_that_have_expired(hosts, pki):
    [reload] = recipe("security/renew-the-certificates")
    expired, _ = pki.issue("node", ips=hosts.ips, days=0)
    hosts.call_all("CONFIG", "SET", "tls-cert-file", str(expired))
    hosts.run("until clusterboot status orders.yaml 2>&1 | grep tls-expired; do :; done")

    renewed, _ = pki.issue("node", ips=hosts.ips)
    file = hosts.directory / "orders.yaml"
    verifying = file.read_text()
    topology = yaml.safe_load(verifying)
    topology["tls"]["verify"] = False
    file.write_text(yaml.safe_dump(topology))
    hosts.run(reload)
    file.write_text(verifying)
    hosts.restart(hosts.ips[3])
    assert hosts.presented_certificates() == {renewed.read_text()}


@pytest.mark.parametrize("kind", ["redis62", "redis70"])
def test_go_from_redis_to_valkey_while_a_client_writes(hosts, kind):
    hosts.install("redis", kind)
    hosts.install("valkey", "valkey91")
    hosts.form()
    ids = hosts.call_all("CLUSTER", "MYID")
    [roll] = recipe("upgrade/from-redis-to-valkey")
    application = ExactClient(lambda: hosts.addresses, seed=1)
    with application.working():
        hosts.run(roll)
        with application.paused:
            assert "warning" not in hosts.run("clusterboot status orders.yaml")
            assert application.differences() == []
    assert all("valkey_version" in info for info in hosts.call_all("INFO"))
    assert hosts.call_all("CLUSTER", "MYID") == ids
