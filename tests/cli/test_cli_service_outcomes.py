"""A command about a service exits with 0 only if the service has done what was asked."""

import time

import pytest

from tests.cli.fake_daemon import FakeDaemon, run

OUTPUTS = [(), ("-o", "json")]


@pytest.mark.parametrize("output", OUTPUTS)
def test_a_stop_fails_if_the_service_hangs(tmp_path, output):
    hung = {"name": "jobs", "state": "stopping"}
    with FakeDaemon(tmp_path, service_stop={"changed": True, "service": hung}):
        result = run("service", "stop", "jobs", *output)
    assert result.exit_code
    assert "jobs has been told to stop, but is stopping" in result.stderr


@pytest.mark.parametrize("output", OUTPUTS)
def test_a_reload_that_does_nothing_fails(tmp_path, output):
    with FakeDaemon(tmp_path, service_reload={"not_reloaded": "web has no ExecReload="}):
        result = run("service", "reload", "web", *output)
    assert result.exit_code
    assert "nefia service restart web" in result.stderr


@pytest.mark.parametrize(("command", "state"), [("start", "running"), ("stop", "stopped")])
def test_a_command_outwaits_the_leaders_wait_for_a_service(tmp_path, monkeypatch, command, state):
    def answer_after_loading(request):
        time.sleep(0.3)
        return {"changed": True, "service": {"state": state}}

    monkeypatch.setattr("nefia.cli.framework.SLOW_SECONDS", 0.01)
    with FakeDaemon(tmp_path, **{f"service_{command}": answer_after_loading}):
        assert run("service", command, "db").exit_code == 0
