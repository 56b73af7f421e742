"""`ignore_warnings` on a real daemon."""

import pytest

from nefia.base.errors import EXIT_DEGRADED
from tests.waiting import until

pytestmark = pytest.mark.realtime


def test_an_ignored_warning_stays_visible_but_passes_the_check(cluster):
    leader = cluster.wait_healthy()

    def configure(**keys):
        leader.configure(**keys)

    def levels():
        return {each["code"]: each["level"] for each in leader.status().get("remarks", ())}

    def reload_until(level):
        leader.reload()
        until(lambda: levels().get("restart_needed") == level, f"its level is {level}")
        return leader.cli("cluster", "status", "--check")

    configure(task_retention="7h")
    checked = reload_until("warning")
    assert checked.returncode == EXIT_DEGRADED
    assert "restart_needed" in checked.stdout + checked.stderr

    configure(ignore_warnings=["restart_needed"])
    assert reload_until("ignored").returncode == 0
    status = leader.status()
    assert "warning" not in status
    assert any(each.startswith("task_retention changed") for each in status["notices"])

    configure(ignore_warnings=["restart_neded"])
    assert "did you mean restart_needed?" in leader.cli("config", "check").stderr
