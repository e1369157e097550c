"""The Node.js example passes as a reader would run it. `make clients` runs this."""

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

from tests.harness.cli import ROOT, environment, program


def test_the_node_example_passes(tmp_path):
    project = Path(shutil.copytree(ROOT / "examples/node-project", tmp_path / "project"))
    installed = Path(sys.prefix, "clients")
    wanted = json.loads((project / "package.json").read_text())["devDependencies"]
    assert wanted.items() <= json.loads((installed / "package.json").read_text())["dependencies"].items()
    shutil.rmtree(project / "node_modules", ignore_errors=True)
    (project / "node_modules").symlink_to(installed / "node_modules")
    program(tmp_path / "path/clusterboot", f'exec "{sys.executable}" -m clusterboot "$@"')
    env = environment() | {"PATH": f"{tmp_path / 'path'}{os.pathsep}{os.environ['PATH']}"}
    env["npm_config_update_notifier"] = "false"
    done = subprocess.run(["npm", "test"], cwd=project, env=env, capture_output=True, text=True, timeout=120)
    assert done.returncode == 0, done.stdout + done.stderr
    assert " pass 3\n" in done.stdout
