"""Whether replicas have the password of their primaries (masterauth), also after a failover. Pure."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from shlex import quote
from typing import Any

from clusterboot.command_lines import call
from clusterboot.errors import Kind, Problem, refusal, warning
from clusterboot.nodes.views import Views
from clusterboot.wording import agree, clause, shortened


def primary_of(views: Views) -> dict[str, str]:
    """Return which node replicates which, by their names."""
    primaries = {name: views.names.get(view.me.primary or "") for name, view in views.items()}
    return {name: primary for name, primary in primaries.items() if primary is not None}


def _locked_out(name: str, primary: str, views: Views) -> bool:
    """Whether a primary asks for a password, and a node that is to replicate it has none for it."""
    return views[primary].config.get("requirepass") == "set" and views[name].config.get("masterauth") == ""


def _remedy(views: Views) -> dict[str, Any]:
    lacking = [name for name, view in views.items() if view.config.get("masterauth") == ""]
    users = filter(None, (view.config.get("masteruser") for view in views.values()))
    return give_masterauth([] if len(lacking) == len(views) else lacking, next(users, None))


def give_masterauth(names: Collection[str] = (), user: str | None = None) -> dict[str, Any]:
    """Return, as fields of a problem, how nodes, by default all, log in to their primaries."""
    settings = [*([f"masteruser {quote(user)}"] if user else []), 'masterauth "${PASSWORD:?}"']
    return {
        "hint": "put the password into the variable PASSWORD, run this, and set the same in the "
        f"configuration of {'these' if names else 'all'} nodes:",
        "commands": tuple(call(names, f"CONFIG SET {setting}") for setting in settings),
    }


def locked_out(primary_of: Mapping[str, str], views: Views) -> Iterator[Problem]:
    """Yield a refusal for each node that is to replicate another one and has no password for it."""
    for name, primary in primary_of.items():
        if _locked_out(name, primary, views):
            message = f"{name} is to replicate {primary}, which asks for a password, and has no masterauth."
            yield refusal(
                "masterauth-missing", message, name, primary, kind=Kind.CANNOT_ATTACH, **_remedy(views)
            )


def locked_out_after_failover(primary_of: Mapping[str, str], views: Views) -> Iterator[Problem]:
    """Yield a warning about primaries that could not replicate their replicas after a failover."""
    pairs = {primary: name for name, primary in primary_of.items() if _locked_out(primary, name, views)}
    if pairs:
        primaries, replicas = list(pairs), list(pairs.values())
        yield warning(
            "primary-without-masterauth",
            f"{clause(primaries, 'has')} no masterauth: after a failover {agree('it', primaries)} cannot "
            f"replicate {shortened(replicas)}, which {agree('asks', replicas)} for a password.",
            primaries[0],
            replicas[0],
            **_remedy(views),
        )
