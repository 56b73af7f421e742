"""`nefia session exec` keeps its session alive through a failover."""

import pytest

from nefia.base.errors import NoQuorum, OutcomeUnknown
from nefia.cli.session import execution
from tests.cli.fake_ssh import remote as remote


@pytest.fixture(autouse=True)
def _frequent_touches(monkeypatch):
    monkeypatch.setattr(execution, "TOUCH_SECONDS", 0.01)


def test_failed_touches_end_neither_the_command_nor_the_keep_alive(remote):
    session = {"session": remote.session}
    answers = [session, NoQuorum("no majority"), OutcomeUnknown("the leader has gone"), session]

    def touch(request):
        if answers:
            return answers.pop(0)
        (remote.home / "touched").touch()
        return session

    remote.daemon.answers["session_touch"] = touch
    waits = "timeout 10 sh -c 'until [ -e touched ]; do sleep 0.01; done'"
    assert remote.run(waits) == (0, "", "")
