"""A node that peers were told to forget less than a minute ago is met again, or the run says why not."""

from __future__ import annotations

import pytest

from tests.servers.conftest import Take


@pytest.mark.parametrize("server_kind", ["redis62", "redis70"], indirect=True)
def test_a_node_that_only_one_primary_has_forgotten_is_met_again(nodes: Take) -> None:
    """The primary ignores gossip about the node for a minute, but accepts a MEET."""
    four = nodes(4)
    four.configure({"cluster-node-timeout": "1000"})
    file = four.file(replicas=1)
    four.ready_up(file)
    # Pick a primary that owns slots, other than the node's own. Without slots it would look like a new node.
    _, _, own, *_ = four.ok(3, "ROLE")
    primary = next(index for index in (0, 1) if four.ports[index] != own)
    four.ok(primary, "CLUSTER", "FORGET", four.id(3))
    document = four.ready_up(file, "-o", "json", "--timeout", "40").json()
    done = {(step["kind"], step["node"], step["peer"]) for step in document["steps"]}
    assert done == {("meet", four.addresses[3], four.addresses[primary])}
    assert document["repaired"] == len(document["steps"])


@pytest.mark.parametrize("server_kind", ["valkey91"], indirect=True)
def test_a_node_that_the_others_were_told_to_forget_is_named_and_no_firewall(nodes: Take) -> None:
    """A MEET does not help here, because every ping lists the nodes to forget."""
    four = nodes(4)
    # The node joins and is dropped every second. If it had no slots, the cluster could briefly be Ready.
    file = four.file(replicas=1)
    four.ready_up(file)
    forgotten_id = four.id(3)
    for index in range(3):
        four.ok(index, "CLUSTER", "FORGET", forgotten_id)
    four.ok(3, "CLUSTER", "RESET", "SOFT")
    for _ in range(3):
        outcome = four.up(file, "-o", "json", "--timeout", "3", exit=4)
        if "forgotten" in outcome.codes():
            break  # all of a run's looks may fall between two drops
    codes = [(code, peer) for code, _, peer in outcome.named()]
    assert codes == [("out-of-time", None), ("forgotten", four.addresses[3])], outcome
    assert (
        " told to forget a node (INFO commandstats), most likely " in outcome.json()["errors"][1]["message"]
    )
