"""The sdist and the wheel build, are complete, and work without the source tree."""

import os
import re
import subprocess
import sys
import sysconfig
import tarfile
import tomllib
from collections.abc import Mapping
from pathlib import Path
from shutil import which
from venv import EnvBuilder

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from nefia import __version__
from tests import DEVELOPMENT_LOCK, PLAIN_FILES, ROOT
from tests.packaged import BUILD_TOOL, INSTALLED, LOCK, PACKAGING
from tools import manual

pytestmark = pytest.mark.release

COMPLETE = """
source "$1"
COMP_WORDS=(nefia cluster st) COMP_CWORD=2
_nefia_completion nefia
echo "${COMPREPLY[@]}"
"""


def run(*argv: str | Path, cwd: Path | None = None, path: str = os.environ["PATH"]) -> str:
    environment: Mapping[str, str] = os.environ | {"PATH": path}
    done = subprocess.run(
        [str(word) for word in argv], cwd=cwd, env=environment, capture_output=True, text=True
    )
    assert done.returncode == 0, done.stderr
    return done.stdout


@pytest.fixture(scope="module")
def installed(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """An environment with the wheel built from the sdist. It borrows only our dependencies."""
    place = tmp_path_factory.mktemp("packaging")
    run(sys.executable, "-m", "hatchling", "build", "-t", "sdist", "-d", place, cwd=ROOT)
    with tarfile.open(place / f"nefia-{__version__}.tar.gz") as sdist:
        sdist.extractall(place, **PLAIN_FILES)
    source = place / f"nefia-{__version__}"
    run(sys.executable, "-m", "hatchling", "build", "-t", "wheel", "-d", place, cwd=source)
    environment = place / "environment"
    EnvBuilder(symlinks=True).create(environment)
    [wheel] = place.glob("*.whl")
    pip = (sys.executable, "-m", "pip", "--python", str(environment / "bin" / "python"))
    run(*pip, "install", "--quiet", "--no-index", "--no-deps", wheel)
    [packages] = environment.glob("lib/python*/site-packages")
    (packages / "dependencies.pth").write_text(sysconfig.get_path("purelib"))
    return environment


def test_the_command_is_there_and_comes_from_the_wheel(installed: Path) -> None:
    nefia = installed / "bin" / "nefia"
    assert run(nefia, "--version") == f"nefia {__version__}\n"
    assert "cluster" in run(nefia, "--help")
    where = "import nefia; print(nefia.__file__)"
    found = run(installed / "bin" / "python", "-c", where, cwd=installed)
    assert Path(found).is_relative_to(installed)


def test_all_files_of_the_package_are_there(installed: Path) -> None:
    [package] = installed.glob("lib/python*/site-packages/nefia")
    assert files_in(package) == files_in(ROOT / "nefia")


def files_in(package: Path) -> set[Path]:
    return {
        path.relative_to(package)
        for path in package.rglob("*")
        if path.is_file() and path.parent.name != "__pycache__"
    }


@pytest.mark.parametrize("name", INSTALLED)
def test_a_data_file_is_installed(installed: Path, name: str) -> None:
    assert (installed / name).read_bytes() == (PACKAGING / INSTALLED[name]).read_bytes()


def test_the_manual_is_installed_with_working_links(installed: Path) -> None:
    documents = installed / "share/doc/nefia"
    assert files_in(documents / "docs") == files_in(ROOT / "docs")
    for name in ("README.md", "SECURITY.md", "CHANGELOG.md", "LICENSE"):
        assert (documents / name).read_bytes() == (ROOT / name).read_bytes()


def test_completion_completes(installed: Path) -> None:
    path = f"{installed / 'bin'}:{os.environ['PATH']}"
    script = installed / "share/bash-completion/completions/nefia"
    assert run("bash", "-c", COMPLETE, "bash", script, path=path) == "status\n"


@pytest.mark.skipif(which("groff") is None, reason="needs groff")
def test_the_manual_page_is_sound(installed: Path) -> None:
    page = installed / "share/man/man1/nefia.1"
    shown = run("groff", "-man", "-Tascii", "-ww", "-P-cbu", page)
    assert "nefia cluster add-peer ID" in shown


def test_the_manual_page_is_of_these_commands() -> None:
    """Regenerate it with `python -m tools.manual > packaging/nefia.1`."""
    assert (PACKAGING / "nefia.1").read_text() == manual.render()


def test_the_manual_page_describes_the_groups() -> None:
    section = manual.render().partition(".SS nefia tunnel log\n")[2].partition(".SS")[0]
    assert "personal data" in section


def test_the_manual_page_names_defaults() -> None:
    assert "The lifetime in days.\nFrom 1 to 36500.\nDefault: 3650.\n" in manual.render()


@pytest.mark.parametrize("shell", ["bash", "zsh", "fish"])
def test_the_completion_is_what_the_command_prints(shell: str) -> None:
    """Only the names that both sides rely on are compared. The rest varies with click."""
    written = (PACKAGING / "completions" / f"nefia.{shell}").read_text()
    for name in ("_nefia_completion", f"_NEFIA_COMPLETE={shell}_complete"):
        assert name in written
        assert name in run(sys.executable, "-m", "nefia", "completion", shell)


def test_the_debian_package_holds_all_that_nefia_needs() -> None:
    """Regenerate the lock file with `nox -s lock` after changing the dependencies."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    locked = pins(LOCK)
    for line in (*project["dependencies"], *project["optional-dependencies"]["mcp"]):
        wanted = Requirement(line)
        name = canonicalize_name(wanted.name)
        assert wanted.specifier.contains(locked[name]), name


def pins(lock: Path) -> dict[str, str]:
    return dict(re.findall(r"^([a-z0-9-]+)==(\S+)", lock.read_text(), re.MULTILINE))


def test_developers_get_locked_tools_and_the_versions_that_users_get() -> None:
    """Regenerate the lock files with `nox -s lock` after changing the dependencies."""
    locked = pins(DEVELOPMENT_LOCK)
    assert locked.items() >= pins(LOCK).items()
    groups = tomllib.loads((ROOT / "pyproject.toml").read_text())["dependency-groups"]
    for line in (line for group in groups.values() for line in group if isinstance(line, str)):
        wanted = Requirement(line)
        assert wanted.specifier.contains(locked[canonicalize_name(wanted.name)]), line


def test_every_installation_builds_with_the_locked_hatchling() -> None:
    """`scripts/install`, the `Containerfile` and `nox -s build` take it from pyproject.toml."""
    assert f"hatchling=={pins(DEVELOPMENT_LOCK)['hatchling']}" == BUILD_TOOL


def test_the_scripts_fetch_python_with_the_tested_rattler() -> None:
    assert pins(PACKAGING / "rattler.txt") == {"py-rattler": pins(DEVELOPMENT_LOCK)["py-rattler"]}


def test_no_lock_names_an_index() -> None:
    for lock in (LOCK, DEVELOPMENT_LOCK, PACKAGING / "rattler.txt", PACKAGING / "python.txt"):
        assert not re.search("://|--index|--find-links", lock.read_text())


@pytest.mark.parametrize("name", ["Containerfile", "packaging/debian/rules", "scripts/install"])
def test_pip_resolves_nothing_beyond_the_lock(name):
    """Debian 12's pip takes the newest PyJWT for `pyjwt[crypto]`, and then misses its hash."""
    [line] = [each for each in (ROOT / name).read_text().splitlines() if "--require-hashes" in each]
    assert "--no-deps" in line.split()
