"""Holding the copies that replicas ask for, while they may delete the last copy of a key. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from math import inf

from clusterboot.command_lines import TAKEOVER, call, configure, send
from clusterboot.errors import Problem, warning
from clusterboot.nodes.borrowed import DEFAULTS, DELAY
from clusterboot.nodes.ports import dials
from clusterboot.nodes.views import View, Views, number
from clusterboot.wording import agree, clause, it_or_them, join_words

SYNC = "repl-diskless-sync"
# With all of these a primary begins no copy for an hour. Redis 6.2 has only the first two, and takes one at a
# time: in this order, a copy that is asked for between them waits for the old delay.
_HELD = {SYNC: "yes", DELAY: "3600", f"{SYNC}-max-replicas": "0"}
# Seconds of a delay that holds copies on purpose.
LONG_DELAY = 600


def hold(view: View) -> tuple[str, ...]:
    """Return the commands with which a node begins no copy, whatever its settings were."""
    settings = [f"{setting} {value}" for setting, value in _HELD.items()]
    if 0 < view.version.major < 7:
        return tuple(f"CONFIG SET {setting}" for setting in settings[:2])
    return (f"CONFIG SET {' '.join(settings)}",)


def take_over(heirs: Iterable[str], held: Mapping[str, View]) -> tuple[str, ...]:
    """Return the lines that hold the copies of the nodes `held`, and then let the `heirs` take over."""
    holds = send({name: hold(view) for name, view in held.items()})
    return (*holds, *(call([name], TAKEOVER) for name in heirs))


def old_settings(views: Iterable[View]) -> str:
    """Return, for a hint, the present values of the settings that hold copies: later nobody knows them."""
    names: dict[str, list[str]] = {}
    for view in views:
        config = view.config
        old = [f"{key} {config[key]}" for key, held in _HELD.items() if config.get(key, held) != held]
        names.setdefault(join_words(old), []).append(view.name)
    same = len(names) == 1
    settings = [f"{old}{'' if same else f' on {join_words(nodes)}'}" for old, nodes in names.items() if old]
    return f" (old settings, to restore later: {'; '.join(settings)})" if settings else ""


def part(names: Sequence[str]) -> str:
    """Return how replicas keep their keys before they copy another node."""
    replicas, data = it_or_them(names), f"{agree('its', names)} data"
    return f"stop {join_words(names)} with {data}, and start {replicas} again without nodes.conf"


def copies_held(views: Views) -> Iterator[Problem]:
    """Yield a warning if primaries put off syncs for a long time.

    The advice is to let the syncs begin, unless a waiting replica may have newer data than its primary.
    """
    held = {name: view for name, view in views.items() if number(view.config.get(DELAY, "")) > LONG_DELAY}
    if not held:
        return
    names, heirs = list(held), dict[str, View]()
    doubtful, richer = list[str](), list[str]()
    for primary in held.values():
        waiting = [
            (view.ahead_of(primary), name)
            for name, view in views.items()
            if not view.in_sync and (view.me.primary == primary.id or dials(view, primary))
        ]
        newer = [(ahead, name) for ahead, name in waiting if 0 < ahead < inf]
        heirs |= {name: views[name] for _, name in sorted(newer)[-1:]}
        doubtful += (name for ahead, name in waiting if ahead == inf)
        richer += (name for ahead, name in waiting if ahead == inf and views[name].keys > primary.keys)
    hint = "let the copies begin, with the old settings if you noted them, else with the default delay:"
    commands = configure({name: {DELAY: DEFAULTS[DELAY]} for name in names})
    unless = None
    if heirs:
        hint = (
            f"hold the copy{old_settings(heirs.values())} and let {join_words([*heirs])} take over, "
            f"which {agree('has newer data than its', heirs)} primary, then look again:"
        )
        # Their copies are held too: clients may have written to their primaries since.
        commands = take_over(heirs, heirs)
    elif richer:
        hint = (
            f"{part(richer)}, since {agree('it has', richer)} more keys than {agree('its', richer)} primary:"
        )
        commands = (call(richer, shut_down(views.values())),)
    elif doubtful:
        unless = (
            f"{part(doubtful)}, if {agree('it', doubtful)} may have newer data than "
            f"{agree('its', doubtful)} primary"
        )
    message = (
        f"{clause(names, 'holds')} back the data that replicas ask for "
        f"({DELAY} {views[names[0]].config[DELAY]}), as to save keys."
    )
    yield warning("copies-held", message, names[0], hint=hint, commands=commands, unless=unless)


def shut_down(views: Iterable[View]) -> str:
    """Return the command that stops nodes at once, with their data on disk."""
    now = all(view.kind == "valkey" or view.version.major >= 7 for view in views)
    return f"SHUTDOWN SAVE{' NOW' if now else ''}"
