"""A command about a service exits with 0 only if the service has done what was asked."""

import time

import pytest

from nefia.base.errors import NoLeader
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


@pytest.mark.release
@pytest.mark.parametrize(("command", "state"), [("start", "running"), ("stop", "stopped")])
def test_a_command_outwaits_the_leaders_wait_for_a_service(tmp_path, monkeypatch, command, state):
    def answer_after_loading(request):
        time.sleep(0.3)
        return {"changed": True, "service": {"state": state}}

    monkeypatch.setattr("nefia.cli.framework.SLOW_SECONDS", 0.01)
    with FakeDaemon(tmp_path, **{f"service_{command}": answer_after_loading}):
        assert run("service", command, "db").exit_code == 0


@pytest.mark.landing(first=2)
@pytest.mark.parametrize("first", ["stopped", "waiting"])
@pytest.mark.parametrize("last", ["running", "waiting"])
@pytest.mark.parametrize("form", ["table", "json"])
def test_a_start_is_followed_to_the_next_leader(tmp_path, monkeypatch, first, last, form):
    monkeypatch.setattr("nefia.cli.service.POLL_SECONDS", 0)
    monkeypatch.setattr("nefia.cli.service.MOVE_SECONDS", 60 if last == "running" else 0.1)
    states = iter([None, "waiting", "starting"])

    def services(request):
        if state := next(states, last):
            return {"node_id": "node-3", "services": [{"name": "shop", "state": state}]}
        return NoLeader("an election is under way")

    on_old_leader = {"name": "shop", "state": first, "error": "bring node-3 back"}
    answer = {"changed": True, "service": on_old_leader}
    with FakeDaemon(tmp_path, service_start=answer, service_list=services):
        result = run("service", "start", "shop", "-o", form)
    assert (result.exit_code == 0) == (last == "running")
    assert last in result.output
