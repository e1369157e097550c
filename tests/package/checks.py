"""Run the install commands from the README, the docs and the program verbatim, as a new user would.

`make package` runs this. Each command gets an empty directory and its own environment.
"""

from __future__ import annotations

import atexit
import functools
import os
import re
import shutil
import subprocess
import sys
import tarfile
import tempfile
import zipfile
from email import message_from_string
from pathlib import Path

import pytest

from clusterboot import __version__
from tests.docs.pages import INSTALL, PAGES, README, TEXTS, blocks
from tests.harness.cli import ROOT, program
from tests.package.test_pypi import UNPUBLISHED

PYTHON = Path(sys.base_prefix, "bin")
# The documented URL prefix for a local repository. pip before 24 rejects a URL that has no host.
(HOST,) = re.findall(r"`(file://\S*)/PATH` for a local", PAGES["install"])
# No server is available, because PATH contains only the environment's own directory.
FORM = "clusterboot run --primaries 1 --replicas 0 -- python -c 'import os; print(os.environ[\"REDIS_URL\"])'"
FORMED = re.compile(r"redis://127\.0\.0\.1:\d+\n$")


def run(command: str, folder: Path, *, fails: bool = False, **env: str) -> str:
    """Run a command line in isolation from this project and its environment, and return all its output."""
    variables = {name: value for name, value in os.environ.items() if name.startswith(("PIP_", "SSL_"))}
    # Make has already downloaded everything.
    variables |= {"PIP_CACHE_DIR": str(Path.home() / ".cache/pip"), "PIP_NO_COMPILE": "1"}
    variables |= {"HOME": str(folder), "PATH": f"{PYTHON}:/usr/bin:/bin", **env}
    done = subprocess.run(
        ["/bin/bash", "-e", "-c", command],
        cwd=folder,
        env=variables,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=300,
    )
    assert (done.returncode != 0) == fails, f"{command}\n{done.stdout}"
    return done.stdout


@pytest.fixture(scope="session")
def repository(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A repository with the current files and a release."""
    folder = tmp_path_factory.mktemp("host") / "OWNER" / "REPOSITORY"
    for name in subprocess.check_output(
        ["git", "ls-files", "-coz", "--exclude-standard"], cwd=ROOT, text=True
    ).split("\0"):
        if name and (ROOT / name).exists():
            (folder / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(ROOT / name, folder / name, follow_symlinks=False)
    author = "-c user.name=A -c user.email=a@example.com"
    run(f"git init -q; git add .; git {author} commit -qm all; git tag v{__version__}", folder)
    return folder


@functools.cache
def _new_environment() -> tempfile.TemporaryDirectory[str]:
    """Return a directory with `env`, a new environment. Installing pip in it takes several seconds."""
    directory = tempfile.TemporaryDirectory()
    atexit.register(directory.cleanup)
    run("python3 -m venv env", Path(directory.name))
    return directory


def environment(folder: Path) -> dict[str, str]:
    """Create an environment, and return the variables that activate it."""
    original = _new_environment().name
    shutil.copytree(Path(original, "env"), folder / "env", symlinks=True)
    for script in (folder / "env/bin").iterdir():
        if not script.is_symlink():  # scripts name the path of their environment
            script.write_text(script.read_text().replace(original, str(folder)))
    return {"PATH": f"{folder}/env/bin:{PYTHON}:/usr/bin:/bin"}


def commands() -> list[tuple[str, str]]:
    """Every install command in a page or an example, with the directory where the reader would run it."""
    folders = {}
    for name, text in TEXTS.items():
        if name.endswith(".md") or name.startswith("examples/"):
            for command in re.findall(r"\bpipx? install (?:'[^'\n]*'|[^\n`'&#])+", text):
                if "--no-deps" in command:
                    continue  # it has a test of its own
                folders[command.strip()] = str(Path(name).parent) if name.startswith("examples/") else "."
    return list(folders.items())


def try_install(command: str, repository: Path, place: str, folder: Path) -> None:
    """Run an install command in a new environment, then start a cluster with that installation."""
    cwd = folder
    if re.search(r"install '?\.", command):  # from the clone
        cwd = folder / "clone" / place
        run(f"git clone -q {repository} clone", folder)
    (folder / "requirements.txt").write_text("pytest\n")
    env = environment(folder)
    if command.startswith("pipx"):
        program(folder / "env/bin/pipx", f'exec "{sys.executable}" -m pipx "$@"')
        env |= {"PIPX_HOME": f"{folder}/pipx", "PIPX_BIN_DIR": f"{folder}/env/bin"}
    run(command.replace("git+URL", f"git+{HOST}{repository}"), cwd, **env)
    if "clusterboot" not in command and cwd == folder:
        return  # third-party packages
    env["PATH"] = f"{folder}/env/bin"  # without a server
    if "embedded" not in command:
        # clusterboot explains how to install a server.
        output = run(FORM, folder, fails=True, **env)
        assert "choose a server with --server PATH" in output
        run(output.splitlines()[-1], folder, **env)
    # `explain` reads Markdown files, which have to be in the package.
    assert "Put full syncs on hold" in run("clusterboot explain worst-hour", folder, **env)
    assert "nothing is listening at" in run("clusterboot explain connection-refused", folder, **env)
    assert FORMED.search(run(FORM, folder, **env))
    if place != ".":
        assert "6 passed" in run("pytest -W error", cwd, **env)


@pytest.mark.parametrize("ending", ["whl", "tar.gz"])
def test_the_wheel_and_the_source_package_form_a_cluster(tmp_path: Path, ending: str) -> None:
    (built,) = (ROOT / "dist").glob(f"*.{ending}")
    # pip caches the wheel of a source package by its path, and would install an earlier build.
    package = shutil.copy(built, tempfile.mkdtemp(dir=tmp_path))
    try_install(f"pip install 'clusterboot[embedded] @ file://{package}'", tmp_path, ".", tmp_path)


def files_of(wheel: Path) -> dict[str, str]:
    with zipfile.ZipFile(wheel) as archive:
        return {name: archive.read(name).decode() for name in archive.namelist()}


def test_the_packages_for_pypi_lead_to_the_repository_at_the_tag(tmp_path: Path) -> None:
    # Only `make package` installs it, and `make readme` imports this module too.
    from readme_renderer.markdown import render

    dist = shutil.copytree(ROOT / "dist", tmp_path / "dist")
    (wheel,) = dist.glob("*.whl")
    (source,) = dist.glob("*.tar.gz")
    tested = files_of(wheel)
    tag = f"v{__version__}"
    output = run(f"make -C {ROOT} pypi DIST={dist}", tmp_path, GITHUB_REPOSITORY="A/B", GITHUB_REF_NAME=tag)
    assert output.count("PASSED") == 2, "twine has checked both packages"
    assert (ROOT / "README.md").read_text() == README

    published = files_of(wheel)
    info = f"clusterboot-{__version__}.dist-info"
    changed = {name for name in tested.keys() | published.keys() if tested.get(name) != published.get(name)}
    pages = {name for name in published if name.endswith(".md")}
    assert changed - pages == {f"{info}/METADATA", f"{info}/RECORD"}
    assert [name for name in pages if UNPUBLISHED.search(published[name])] == []
    env = environment(tmp_path)
    run(f"pip install {wheel}", tmp_path, **env)
    assert "pipx install 'clusterboot[embedded]'\n" in run("clusterboot explain install", tmp_path, **env)
    with tarfile.open(source) as archive:
        source_metadata = archive.extractfile(f"clusterboot-{__version__}/PKG-INFO").read().decode()
    assert source_metadata == published[f"{info}/METADATA"]

    metadata = message_from_string(source_metadata)
    assert "Repository, https://github.com/A/B" in metadata.get_all("Project-URL")
    description = metadata.get_payload()
    assert re.findall(r"pipx? install .*", description) == ["pip install 'clusterboot[embedded]'"]
    page = render(description)
    links = re.findall(r'href="(.*?)"', page)
    # PyPI gives each heading a link to itself.
    links = [link for link in links if not link.startswith("#user-content-")]
    pictures = re.findall(r'src(?:set)?="(.*?)"', page + description)
    for addresses, host in ((links, "github.com/A/B/blob"), (pictures, "raw.githubusercontent.com/A/B")):
        assert addresses
        for address in addresses:
            path = address.removeprefix(f"https://{host}/{tag}/").partition("#")[0]
            assert address.startswith("https://")
            assert (ROOT / path).is_file(), address


@pytest.mark.parametrize(("command", "place"), commands())
def test_every_install_command_works(repository: Path, tmp_path: Path, command: str, place: str) -> None:
    try_install(command, repository, place, tmp_path)


@pytest.mark.skipif(sys.version_info >= (3, 13), reason="pip 23 supports Python only up to 3.12")
def test_pip_23_takes_the_url_of_a_local_repository_as_the_docs_write_it(
    repository: Path, tmp_path: Path
) -> None:
    env = environment(tmp_path)
    run("pip install pip==23.2.1", tmp_path, **env)
    (package,) = re.findall(r"`('clusterboot\S* @ git\+URL')`", PAGES["install"])
    refused = run(f"pip install {package.replace('URL', repository.as_uri())}", tmp_path, fails=True, **env)
    assert "Invalid requirement" in refused
    run(f"pip install {package.replace('URL', f'{HOST}{repository}')}", tmp_path, **env)
    assert FORMED.search(run(FORM, tmp_path, PATH=f"{tmp_path}/env/bin"))


def test_the_fixtures_work_beside_an_application_with_an_old_typer(repository: Path, tmp_path: Path) -> None:
    env = environment(tmp_path)
    run("pip install pytest typer==0.16.0", tmp_path, **env)
    (script,) = (block for block in blocks(PAGES["testing"], "sh") if "--no-deps" in block)
    run(script.replace("git+URL", f"git+{HOST}{repository}"), tmp_path, **env)
    assert "typer==0.16.0" in run("pip freeze", tmp_path, **env)
    project = shutil.copytree(repository / "examples/pytest-project", tmp_path / "project")
    assert "6 passed" in run("pytest -W error", project, PATH=f"{tmp_path}/env/bin")


def test_the_program_says_how_to_repair_its_installation(repository: Path, tmp_path: Path) -> None:
    env = environment(tmp_path)
    run(f"pip install {repository} && pip uninstall --yes pyyaml", tmp_path, **env)
    output = run("clusterboot init -", tmp_path, fails=True, **env)
    assert "broken: No module named 'yaml'" in output
    run(output.splitlines()[-1], tmp_path, **env)
    assert "version: 1" in run("clusterboot init -", tmp_path, **env)


def test_the_action_installs_itself_or_a_release(repository: Path, tmp_path: Path) -> None:
    for version in ("", __version__):
        home = tmp_path / f"runner{version}"
        home.mkdir()
        env = {
            "GITHUB_PATH": str(home / "added"),
            "GITHUB_SERVER_URL": f"{HOST}{repository.parents[1]}",
            "REPOSITORY": "OWNER/REPOSITORY",
            "RUNNER_TEMP": str(home),
            "SOURCE": str(repository),
            "VERSION": version,
        }
        assert set(INSTALL["env"]) < set(env)
        run(INSTALL["run"], home, **env)
        path = (home / "added").read_text().strip()
        assert run("clusterboot --version", home, PATH=path) == f"clusterboot {__version__}\n"


def test_the_hook_of_pre_commit_finds_a_wrong_topology(repository: Path, tmp_path: Path) -> None:
    (config,) = (block for block in blocks(PAGES["install"], "yaml") if "hooks:" in block)
    config = config.replace("https://github.com/OWNER/REPOSITORY", repository.as_uri())
    (tmp_path / ".pre-commit-config.yaml").write_text(config.replace("COMMIT", f"v{__version__}"))
    (tmp_path / "topologies").mkdir()
    (tmp_path / "topologies/a.yaml").write_text("version: 1\nnodes: [10.0.0.1]\n")
    run("git init -q; git add .", tmp_path)
    output = run(f"{sys.executable} -m pre_commit run --all-files", tmp_path, fails=True)
    assert "topologies/a.yaml:2:9: '10.0.0.1' has no port" in output
