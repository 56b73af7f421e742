"""The first commands of a new user, on a Debian without Python. It needs the package registries."""

import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from nefia import __version__
from nefia.cli.help.examples import EXAMPLES
from tests.lab.first_hub import preset_timeouts
from tests.lab.site import Site
from tests.trials.bare_machines import CLONE, BareMachine, bare_image
from tests.trials.installer import INSTALL, installed
from tests.trials.package_proxy import CONDA, WHEELS
from tools import conda_python

pytestmark = pytest.mark.timeout(3600)

MIDWAY = 10_000_000
"""This many bytes end within the downloads from conda-forge."""
_, SCRIPTED_SETUP = EXAMPLES["setup"]
VERSIONS = "usr/local/lib/nefia"


@pytest.fixture(scope="module")
def image(debian: str) -> Iterator[Path]:
    with bare_image(debian) as image:
        yield image


@pytest.fixture
def disks(tmp_path: Path) -> Path:
    """Several Pythons and a Debian in a Debian are too large for the memory."""
    return tmp_path


@pytest.fixture
def bare(debian_site: Site) -> BareMachine:
    bare = BareMachine.at(debian_site)
    assert not bare.machine.succeeds("command -v python3 || command -v ip")
    return bare


def assert_runs_the_locked_python(bare: BareMachine) -> None:
    locked = {pin.name: pin.version for pin in conda_python.pins(bare.type("uname -m").strip())}
    said = json.loads(bare.type("nefia version -o json"))
    assert said["version"] == __version__
    assert said["python"] == locked["python"]
    assert said["openssl"].split()[1] == locked["openssl"]


def test_the_script_fetches_upgrades_and_removes_its_python(
    debian_site: Site, bare: BareMachine, timeouts
):
    machine = bare.machine
    before = installed(machine.root)
    bare.proxy.allowance = {CONDA: MIDWAY}
    assert "could not be fetched" in bare.type(INSTALL, fails=True)
    assert installed(machine.root) == before
    assert not (machine.root / VERSIONS).exists()

    bare.proxy.allowance = {}
    assert "nefia setup" in bare.type(INSTALL)
    assert_runs_the_locked_python(bare)
    bare.type("runuser -u nefia-portal -- nefia version && which ip wg dnsmasq")
    assert not bare.type("git status --porcelain --ignored | grep '^!!' || true")
    assert not (machine.root / "root/.cache").exists()
    preset_timeouts(machine, timeouts)
    assert "nefia cluster join" in machine.type(SCRIPTED_SETUP)
    assert debian_site.leader() is machine

    files = installed(machine.root)
    daemon = machine.show("nefia", "InvocationID")
    bare.proxy.allowance = {WHEELS: 0}
    assert "This machine keeps nefia" in bare.type(INSTALL, fails=True)
    bare.proxy.allowance = {}
    downloading = f"until [ -e /{VERSIONS}/*/.fetching/packages ]; do sleep 0.1; done"
    interrupted = f"set -m; ({bare.in_clone(INSTALL)}) & {downloading}; kill -INT %1; wait"
    assert "This machine keeps nefia" in machine.run("bash", "-c", interrupted).stderr
    assert installed(machine.root) == files
    assert machine.show("nefia", "InvocationID") == daemon

    [old] = machine.root.glob(f"{VERSIONS}/version-*")
    bare.type(INSTALL)
    assert not old.exists()
    assert_runs_the_locked_python(bare)
    assert machine.show("nefia", "InvocationID") != daemon
    assert debian_site.leader() is machine

    bare.type(f"{INSTALL} --uninstall")
    assert installed(machine.root) == before


def test_the_readmes_commands_and_the_packages_build(bare: BareMachine):
    bare.proxy.allowance = {CONDA: MIDWAY}
    assert "could not be fetched" in bare.type("scripts/setup", fails=True)
    assert not (bare.machine.root / CLONE / ".venv").exists()

    bare.proxy.allowance = {}
    bare.type("mkfifo /run/events")
    started = "grep -m1 '\"started\"' /run/events"
    demo = f"scripts/demo -o json 3<>/run/events >&3 & {started} && kill $! && wait"
    assert "sign_in_url" in bare.type(f"{{ {demo}; }}")
    # Other stages run the whole suite.
    assert " passed" in bare.type("scripts/test -q -n 0 tests/raft -k election")

    bare.type("apt-get install -qq --yes --no-install-recommends mmdebstrap >/dev/null")
    # The build mounts an overlay, which cannot write to this machine's own.
    bare.type("mount -t tmpfs tmpfs /tmp && .venv/bin/nox -s deb")
    bare.type("apt-get install -qq --yes --no-install-recommends ./dist/nefia_*.deb >/dev/null")
    assert_runs_the_locked_python(bare)
