"""Plays one seed."""

from __future__ import annotations

import traceback
from random import Random
from typing import NamedTuple

from tests.servers.simulations.judge.cluster import Cluster, draw_shape
from tests.servers.simulations.judge.events import EVENTS, begin, follow_up
from tests.servers.simulations.judge.story import THIS_BUILD, Builds, Story
from tests.servers.simulations.judge.table import WRONG, Verdict

KINDS = ("redis62", "redis70", "redis810", "valkey91")
NOW = "now"


class Result(NamedTuple):
    """`verdicts` come with the label of their build. `has_finished` is False if the seed broke off."""

    seed: int
    verdicts: list[tuple[str, Verdict]]
    unjudged_count: int
    has_finished: bool
    journal: str

    @property
    def is_good(self) -> bool:
        outcomes = {verdict.outcome for label, verdict in self.verdicts if label == NOW}
        return self.has_finished and WRONG not in outcomes


def kind_of(seed: int) -> str:
    return KINDS[seed % len(KINDS)]


def play(seed: int, other_builds: Builds | None = None) -> Result:
    random = Random(seed)
    shape = draw_shape(random)
    [event] = random.choices(EVENTS, [event.weight for event in EVENTS])
    settings = {"node_timeout": random.choice(event.node_timeouts), "announces_ip": random.random() < 0.6}
    journal = [f"python -m {__package__} {seed}", f"{kind_of(seed)} {event.play.__name__} {shape} {settings}"]
    verdicts = []
    unjudged_count = 0
    has_finished = False
    try:
        with Cluster(kind_of(seed), shape, **settings) as cluster, cluster.inside():
            story = Story(cluster, random, {NOW: THIS_BUILD, **(other_builds or {})}, journal)
            verdicts = story.verdicts
            begin(story)
            event.play(story)
            follow_up(story)
        assert story.judged_count > 1, "no check was judged after the first one"
        unjudged_count = story.unjudged_count
        has_finished = True
    except Exception:
        journal.append(traceback.format_exc())
    return Result(seed, verdicts, unjudged_count, has_finished, "\n".join(journal))
