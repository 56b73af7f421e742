"""The lab's part in pytest: its options, its fixtures, and the observers' verdict on each test."""

import shutil
import signal
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.lab.cluster import Cluster, new_cluster
from tests.lab.daemon import PATIENT, Daemon
from tests.lab.machines.namespace import namespaces
from tests.lab.observer import Observer
from tests.lab.site import Site

TRIALS = Path(__file__).parents[1] / "trials"
FORMS = ("short", "normal", "full")


def pytest_addoption(parser: pytest.Parser) -> None:
    option = parser.getgroup("lab").addoption
    option("--form", choices=FORMS, default="short", help="how many rounds a trial makes")
    option("--seed", type=int, default=0, help="for a trial's random choices")
    option("--debian", default="bookworm", help="the release that a trial's machines run")
    option("--newest-compose", action="store_true", help="conda-forge's, in place of Debian's")
    option("--patient", action="store_true", help="long timeouts in trials, for a busy machine")
    option("--release", metavar="COMMIT", help="the daemons run this release, not this checkout")


def pytest_configure(config: pytest.Config) -> None:
    Daemon.release = config.option.release


def pytest_itemcollected(item: pytest.Item) -> None:
    if item.path.is_relative_to(TRIALS):
        item.add_marker("trial")
        item.add_marker(pytest.mark.timeout(0))  # Its stage has a time limit.
        if "debian" in item.fixturenames:
            item.add_marker("machines")


def pytest_runtest_setup(item: pytest.Item) -> None:
    if item.get_closest_marker("trial"):
        # Otherwise SIGTERM would leave its machines running.
        signal.signal(signal.SIGTERM, signal.default_int_handler)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call() -> Iterator[None]:
    """A fixture's site outlives the test, which must still get the blame and the logs."""
    try:
        yield
        for observer in Observer.active:
            observer.check()
    except BaseException:
        for observer in Observer.active:
            observer.show_logs()
        raise


@pytest.fixture(scope="session")
def sized(pytestconfig: pytest.Config) -> Callable[..., Any]:
    """`sized(1, 5, 20)` is 1 in the short form, 5 in the normal form and 20 in the full form."""

    def choose(short: Any, normal: Any, full: Any = None) -> Any:
        values = (short, normal, normal if full is None else full)
        return values[FORMS.index(pytestconfig.option.form)]

    return choose


@pytest.fixture(scope="session")
def timeouts(pytestconfig: pytest.Config) -> dict[str, str]:
    """A trial's `cluster.raft`: the defaults, or with --patient long timeouts."""
    return PATIENT if pytestconfig.option.patient else {}


@pytest.fixture
def workdir() -> Iterator[Path]:
    """A directory with a short name, since a Unix socket's path has 107 bytes at most."""
    directory = Path(tempfile.mkdtemp(prefix="nefia-"))
    yield directory
    shutil.rmtree(directory)


@pytest.fixture
def cluster(workdir: Path) -> Iterator[Cluster]:
    """A formed cluster of three nodes."""
    with new_cluster(workdir, raft=PATIENT) as three:
        yield three.form()


@pytest.fixture
def site(workdir: Path) -> Iterator[Site]:
    """Three machines on one switch, with long timeouts. `site.form` starts their daemons."""
    with Site(workdir, namespaces()) as opened:
        yield opened
