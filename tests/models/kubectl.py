"""A stand-in for kubectl and the cluster behind it: one Job over time, as the API server shows it.

    control = ControlPlane(folder, cron_job, [{"phase": "Pending"}, {"phase": "Succeeded", "exit": 0}])
    subprocess.run(["sh", "run.sh", "status"], env=control.environment)

Each `sleep` in the script advances to the next moment, and so does following a log. A moment has these keys:
`down` (the API server does not answer), `job` (its condition type, or "deleted"), `phase` (the pod's phase;
without it there is no pod), `node` (the pod's machine), `exit` (the exit status), `log` (the log so far),
`cut` (the log connection drops here), and `warnings` (events, keyed by the part of their object's name that
follows the Job's name).
"""

from __future__ import annotations

import json
import os
import re
import signal
import sys
from pathlib import Path
from typing import Any

Object = dict[str, Any]


class ControlPlane:
    """Creates `kubectl` and `sleep` for `environment`. They step through these moments in order."""

    def __init__(self, folder: Path, cron_job: Object, moments: list[Object]) -> None:
        self._created = folder / "created.json"
        (folder / "cronjob.json").write_text(json.dumps(cron_job))
        (folder / "moments.json").write_text(json.dumps(moments))
        (folder / "now").write_text("0")
        for name in ("kubectl", "sleep"):
            (folder / name).write_text(f'#!/bin/sh\nexec {sys.executable} {__file__} {name} "$@"\n')
            (folder / name).chmod(0o755)
        path = f"{folder}:{os.environ['PATH']}"
        self.environment = {**os.environ, "PATH": path, "CONTROL_PLANE": str(folder)}

    @property
    def created(self) -> Object:
        """The Job that was created."""
        return json.loads(self._created.read_text())


def expand(argument: str, variables: dict[str, str]) -> str:
    """The value that the container receives for an argument in its manifest."""
    places = r"\$(?:\$|\((\w+)\))"
    return re.sub(places, lambda match: variables.get(match[1], match[0]) if match[1] else "$", argument)


def _jsonpath(template: str, document: object) -> str:
    """Print as kubectl does: several results with spaces, lists as JSON; a missing index is an error."""
    if loop := re.fullmatch(r"(.*?)\{range (.*?)\}(.*)\{end\}(.*)", template, re.DOTALL):
        before, items, body, after = loop.groups()
        text = "".join(_jsonpath(body, item) for item in _find(items, document))
        return _jsonpath(before, document) + text + _jsonpath(after, document)

    def fill(match: re.Match[str]) -> str:
        if match[1].startswith('"'):
            return str(json.loads(match[1]))
        values = _find(match[1], document)
        return " ".join(value if isinstance(value, str) else json.dumps(value) for value in values)

    return re.sub(r"\{(.*?)\}", fill, template)


def _find(path: str, document: object) -> list[Any]:
    values: list[Any] = [document]
    for field, index in re.findall(r"\.(\w+)|\[(\*|\d+)\]", path):
        if field:
            values = [value[field] for value in values if field in value]
        elif index == "*":
            values = [item for value in values for item in value]
        else:
            values = [value[int(index)] for value in values]
    return values


def _patch(original: Any, patch: Any) -> Any:
    """A strategic merge patch: null deletes, and lists of containers are merged by name."""
    if isinstance(patch, dict) and isinstance(original, dict):
        merged = {key: _patch(original.get(key), value) for key, value in patch.items() if value is not None}
        return {key: value for key, value in original.items() if key not in patch} | merged
    if isinstance(patch, list) and patch and isinstance(patch[0], dict):
        changes = {item["name"]: item for item in patch}
        return [_patch(item, changes.get(item["name"], {})) for item in original]
    return patch


class _Kubectl:
    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._moments = json.loads((folder / "moments.json").read_text())

    @property
    def _now(self) -> Object:
        return self._moments[int((self._folder / "now").read_text())]

    def advance(self) -> bool:
        """Go to the next moment; return whether there was one."""
        now = int((self._folder / "now").read_text())
        last = now + 1 == len(self._moments)
        (self._folder / "now").write_text(str(now if last else now + 1))
        return not last

    def run(self, *arguments: str) -> None:
        match arguments:
            case ("create", "job", name, "--image=none", "--dry-run=client", "-o", output, "--", *command):
                pod = {"spec": {"containers": [{"name": name, "image": "none", "command": command}]}}
                self._print(output, {"metadata": {"name": name}, "spec": {"template": pod}})
            case ("create", "job", name, "--from=cronjob/clusterboot", "--dry-run=client", "-o", output):
                cron_job = json.loads((self._folder / "cronjob.json").read_text())
                version = {"apiVersion": "batch/v1"}
                owner = {**version, "kind": "CronJob", "name": "clusterboot", "uid": "1", "controller": True}
                metadata = {"name": name, "ownerReferences": [owner]}
                spec = cron_job["spec"]["jobTemplate"]["spec"]
                self._print(output, {**version, "kind": "Job", "metadata": metadata, "spec": spec})
            case ("patch", "--local", "-f", "-", "-o", output, "-p", patch):
                import yaml  # this import takes longer than any other command

                self._print(output, _patch(json.load(sys.stdin), yaml.safe_load(patch)))
            case ("create", "-f", "-"):
                job = json.load(sys.stdin)
                (self._folder / "created.json").write_text(json.dumps(job))
                print(f"job.batch/{job['metadata']['name']} created")
            case _:
                self._ask_server(arguments)

    def _ask_server(self, arguments: tuple[str, ...]) -> None:
        if self._now.get("down"):
            sys.exit("Unable to connect to the server: EOF")
        match arguments:
            case ("get", "job", _, "--ignore-not-found", "-o", output):
                condition = self._now.get("job")
                if condition != "deleted":
                    conditions = [{"type": condition}] if condition else []
                    self._print(output, {"kind": "Job", "status": {"conditions": conditions}})
            case ("get", "pods", "--selector", _, "-o", output):
                self._print(output, {"kind": "List", "items": self._pods()})
            case ("get", "events", "--field-selector", "type=Warning", "-o", output):
                name = json.loads((self._folder / "created.json").read_text())["metadata"]["name"]
                warnings = {name + suffix: text for suffix, text in self._now.get("warnings", {}).items()}
                events = [
                    {"involvedObject": {"name": about}, "message": text}
                    for about, text in {"redis-0": "?", **warnings}.items()
                ]
                self._print(output, {"items": events})
            case ("logs", "--follow", _):
                self._follow()
            case _:
                sys.exit(f"error: the stand-in does not know this: {arguments}")

    @staticmethod
    def _print(output: str, document: Object) -> None:
        if output == "json":
            print(json.dumps(document, indent=4))
        else:
            print(end=_jsonpath(output.removeprefix("jsonpath="), document))

    def _pods(self) -> list[Object]:
        phase, status = self._now.get("phase"), self._now.get("exit")
        if phase is None:
            return []
        if phase == "Pending":
            state: Object = {"waiting": {"reason": "ContainerCreating"}}
        else:
            state = {"running": {}} if status is None else {"terminated": {"exitCode": status}}
        return [{"status": {"phase": phase, "containerStatuses": [{"state": state}]}}]

    def _follow(self) -> None:
        now = self._now
        if now.get("phase") is None:
            sys.exit("error: timed out waiting for the condition")
        if now["phase"] == "Pending":
            # Without a node there is no kubelet to ask, so the log is empty with no error (LogLocation).
            sys.exit(now.get("node") and 'container "clusterboot" is waiting to start: ContainerCreating')
        printed = ""
        while True:
            log = self._now.get("log", printed)
            print(end=log.removeprefix(printed), flush=True)
            printed = log
            if self._now.get("cut") or self._now["phase"] != "Running":
                return
            if not self.advance():
                signal.pause()  # the pod runs for longer than any test waits


if __name__ == "__main__":
    signal.signal(signal.SIGPIPE, signal.SIG_DFL)
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    _program, *_arguments = sys.argv[1:]
    _kubectl = _Kubectl(Path(os.environ["CONTROL_PLANE"]))
    if _program == "sleep":
        _kubectl.advance()
    else:
        _kubectl.run(*_arguments)
