"""A pytest plugin for stages. It adds `--shard`, and a run that skips a test does not pass."""

from collections import Counter

import pytest

from tests.release_check.not_tested import not_tested

EXPECTED_SKIPS = (
    "needs the guest",
    "needs a systemd-networkd of its own",
    "the guest's daemons cannot have timeouts of their own",
    "it takes ten minutes, and needs --form full",
)
"""These mean no lack: the test is only for the guest, for the host, or for the full form."""


def shard(text: str) -> slice:
    number, count = map(int, text.split("/"))
    if not 1 <= number <= count:
        raise ValueError(text)
    return slice(number - 1, None, count)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--shard", type=shard, default="1/1", metavar="I/N", help="every Nth file")


@pytest.hookimpl(trylast=True)  # after -m has selected
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """A file stays whole, because its tests may share a cluster."""
    files = set(sorted({item.path for item in items})[config.option.shard])
    config.hook.pytest_deselected(items=[item for item in items if item.path not in files])
    items[:] = [item for item in items if item.path in files]


def pytest_sessionfinish(session: pytest.Session) -> None:
    is_worker = hasattr(session.config, "workerinput")
    if is_worker or session.config.option.collectonly or session.exitstatus != pytest.ExitCode.OK:
        return
    reports = session.config.pluginmanager.get_plugin("terminalreporter").stats
    reasons = [each.longrepr[2].removeprefix("Skipped: ") for each in reports.get("skipped", ())]
    if lacks := Counter(each for each in reasons if not each.startswith(EXPECTED_SKIPS)):
        counted = (f"{count} skipped ({reason})" for reason, count in lacks.items())
        session.exitstatus = not_tested(", ".join(counted))
    elif not reports.get("passed"):
        session.exitstatus = not_tested("no test has run")
