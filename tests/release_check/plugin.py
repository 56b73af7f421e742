"""A pytest plugin for stages. A skip is no pass, and `--resume` continues an earlier run."""

from collections import Counter
from pathlib import Path

import pytest

from tests.release_check.not_tested import not_tested


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--resume", type=Path, metavar="FILE", help="leave out the tests in it, and add each pass"
    )


def pytest_configure(config: pytest.Config) -> None:
    if hasattr(config, "workerinput"):
        passed = config.workerinput.get("passed", ())
    elif path := config.option.resume:
        passed = path.read_text().splitlines() if path.exists() else []
        config.pluginmanager.register(Recorder(path, passed))
    else:
        passed = ()
    config.pluginmanager.register(Resumption(set(passed)), "resumption")


class Recorder:
    """Adds each test to the file as soon as it has passed, so that even a kill loses nothing.

    Failures go into a file beside it, so that a later pass does not hide a flaky test.
    """

    def __init__(self, path: Path, passed_before: list[str]) -> None:
        self._path = path
        self._passed_before = passed_before
        self._unpassed: set[str] = set()
        self._called: set[str] = set()

    @pytest.hookimpl(optionalhook=True)
    def pytest_configure_node(self, node) -> None:
        """All of xdist's workers must leave out the same tests, although the file grows."""
        node.workerinput["passed"] = self._passed_before

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        test = report.nodeid
        if report.failed:
            self._unpassed.add(test)
            _append(self._path.with_suffix(".failed"), test)
        elif report.skipped and not hasattr(report, "wasxfail"):
            self._unpassed.add(test)
        elif report.when == "call":
            self._called.add(test)
        elif report.when == "teardown" and test in self._called and test not in self._unpassed:
            _append(self._path, test)


def _append(path: Path, line: str) -> None:
    with path.open("a") as file:
        print(line, file=file)


class Resumption:
    """Leaves out the tests that have passed."""

    def __init__(self, passed: set[str]) -> None:
        self.passed = passed

    @pytest.hookimpl(trylast=True)  # after -m has selected
    def pytest_collection_modifyitems(
        self, config: pytest.Config, items: list[pytest.Item]
    ) -> None:
        """Tests that share a cluster may build on each other, so they start again together."""
        pending = {item for item in items if item.nodeid not in self.passed}
        shared = {fixture for item in pending for fixture in _shared_fixtures(item)}
        pending |= {item for item in items if _shared_fixtures(item) & shared}
        config.hook.pytest_deselected(items=[item for item in items if item not in pending])
        items[:] = [item for item in items if item in pending]


def _shared_fixtures(item: pytest.Item) -> set[tuple[Path, str]]:
    """Return the fixtures that the test shares with other tests of its file."""
    return {
        (item.path, name)
        for name, definitions in item._fixtureinfo.name2fixturedefs.items()
        if definitions[-1].scope in ("class", "module")
    }


def pytest_sessionfinish(session: pytest.Session) -> None:
    config = session.config
    if hasattr(config, "workerinput") or config.option.collectonly:
        return
    has_resumed = bool(config.pluginmanager.get_plugin("resumption").passed)
    if session.exitstatus == pytest.ExitCode.NO_TESTS_COLLECTED and has_resumed:
        session.exitstatus = pytest.ExitCode.OK
    if session.exitstatus != pytest.ExitCode.OK:
        return
    skips = config.pluginmanager.get_plugin("terminalreporter").stats.get("skipped", ())
    if lacks := Counter(each.longrepr[2].removeprefix("Skipped: ") for each in skips):
        counted = (f"{count} skipped ({reason})" for reason, count in lacks.items())
        session.exitstatus = not_tested(", ".join(counted))
