"""What `nefia service start` says while the services move."""

from __future__ import annotations

from tests.cli.test_cli_state import ask


def test_the_old_leaders_reason_for_waiting_is_not_shown(tmp_path):
    error = "service shop waits for node-3, which has its data; bring node-3 back"
    answer = {"changed": True, "service": {"state": "stopped", "error": error}}
    result, _ = ask(tmp_path, "service_start", answer, "service", "start", "shop")
    assert result.output == "shop starts with the next leader. See nefia service list.\n"
