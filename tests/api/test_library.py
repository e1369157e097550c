"""The API behaves like any Python library: with pickle, fork, type checkers and timeouts."""

import copy
import pickle
import subprocess
import sys
import typing

import pytest

import clusterboot
from clusterboot.base.option_names import PYTEST, PYTHON, rename_options
from clusterboot.core.up import up
from tests.harness.cli import environment
from tests.harness.servers import any_kind, binary


@pytest.mark.parametrize("clone", [copy.copy, copy.deepcopy, lambda error: pickle.loads(pickle.dumps(error))])
def test_an_error_can_be_copied(clone):
    with pytest.raises(clusterboot.TopologyError) as raised:
        clusterboot.status("missing.yaml")
    error = raised.value
    error.add_note("in a worker")
    twin = clone(error)
    assert (type(twin), str(twin), twin.exit) == (clusterboot.TopologyError, str(error), 2)
    assert (twin.problems, twin.__notes__) == (error.problems, ["in a worker"])


def test_the_problems_of_an_error_have_the_public_type():
    hints = typing.get_type_hints(clusterboot.Refused)
    assert hints["problems"] == hints["warnings"] == tuple[clusterboot.Problem, ...]


def test_hints_name_the_caller_s_arguments_but_shell_commands_stay():
    command = "run 'clusterboot status TOPOLOGY --timeout 9' or 'up --rebalance' in /a/--timeout"
    hint = f"{command}, or use --timeout"
    assert rename_options(hint, PYTHON) == f"{command}, or use timeout=SECONDS"
    assert rename_options(hint, PYTEST) == f"{command}, or use --redis-cluster-timeout"


@pytest.mark.server
def test_a_forked_child_leaves_the_cluster_alone():
    code = f"""if True:
        import os, pickle, sys, clusterboot
        with clusterboot.throwaway_cluster(2, 0, {binary(any_kind())!r}) as cluster:
            client = cluster.client()
            with cluster.migrating("key") as target:
                if os.fork() == 0:
                    sys.exit()
                os.wait()
                assert cluster.primary_of("key") != target
            assert client.set("key", 1)
            assert pickle.loads(pickle.dumps(cluster)).primary_of("key") == target
            assert pickle.loads(pickle.dumps(clusterboot.status(cluster.topology))).ready
        assert not cluster.topology.parent.exists()
    """
    command = [sys.executable, "-W", "error", "-c", code]
    done = subprocess.run(command, capture_output=True, text=True, env=environment())
    assert (done.returncode, done.stderr) == (0, "")


@pytest.mark.server
def test_a_start_and_a_fault_have_a_timeout():
    server = binary(any_kind())
    with pytest.raises(clusterboot.OutOfTime, match="timeout=SECONDS"):
        # Its replica can never sync.
        clusterboot.throwaway_cluster(
            1, 1, server, {"rename-command": ['PSYNC ""', 'SYNC ""']}, timeout=0.5
        ).__enter__()
    with clusterboot.throwaway_cluster(server=server, settings={"cluster-node-timeout": 600_000}) as cluster:
        cluster.kill(cluster.primary_of("key"))
        with pytest.raises(clusterboot.OutOfTime, match=r"(?s)within 0.5 s.*timeout=SECONDS"):
            cluster.primary_of("key", timeout=0.5)
        with pytest.raises(clusterboot.Refused, match=r"cluster\.heal\(\)"):
            cluster.move_slot("key")
        with pytest.raises(clusterboot.UsageError, match="timeout must be"):
            cluster.heal(timeout=0)


@pytest.mark.server
def test_a_cluster_that_is_ready_too_late_is_kept(monkeypatch):
    real = up.warn_about_access

    async def time_out_once(run, goal):
        monkeypatch.setattr(up, "warn_about_access", real)
        raise TimeoutError

    monkeypatch.setattr(up, "warn_about_access", time_out_once)
    with clusterboot.throwaway_cluster(1, 1, binary(any_kind())) as cluster:
        assert up.warn_about_access is real
        assert cluster.client().set("key", 1)
