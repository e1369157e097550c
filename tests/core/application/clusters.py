"""The views of a healthy cluster, for tests that change one thing about it."""

from __future__ import annotations

from dataclasses import replace

from clusterboot.core.nodes.views import Views
from tests.models.world import build, topology

SIX = topology(*"abcdef")
SHARDS = "a:0-5460 b:5461-10922 c:10923-16383 d>a e>b f>c"


def six(roles=SHARDS) -> Views:
    return build(SIX, roles, "abcdef").views()


def configured(views: Views, field="config", /, **values) -> Views:
    """Return the views with more settings or INFO fields: `ab={"save": ""}` changes the nodes a and b."""
    for names, changes in values.items():
        for name in names:
            view = replace(views[name], **{field: {**getattr(views[name], field), **changes}})
            views = views.with_views({name: view})
    return views


def messages(problems) -> list[str]:
    return [problem.message for problem in problems]
