"""A command about a service exits with 0 only if the service has done what was asked."""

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
