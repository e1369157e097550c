"""A large cluster is polled by samples, but only a look at all its nodes can find it Ready."""

from clusterboot.core.diagnosis.verdict import Judge
from clusterboot.core.observe import survey
from clusterboot.core.observe.look import look_at
from clusterboot.core.observe.watch import Watch
from clusterboot.core.plan.placement import place_nodes
from tests.core.up.model import Fleet, topology_of, up
from tests.models import virtual_clock


def test_a_sample_is_not_ready_even_if_every_view_is(monkeypatch):
    fleet = Fleet("abcdef")
    topology = topology_of("abcdef")
    assert up(fleet, topology).result
    monkeypatch.setattr(survey, "SMALL_CLUSTER", 3)

    async def is_ready(*, may_read_all):
        views = (await look_at(fleet, fleet.nodes)).views
        ids = {name: view.id for name, view in views.items()}
        watch = Watch(fleet, views, Judge(place_nodes(topology), ids))
        await watch.look(may_be_ready=may_read_all)
        return watch.verdict.ready

    assert not virtual_clock.run(is_ready(may_read_all=False))
    assert virtual_clock.run(is_ready(may_read_all=True))
