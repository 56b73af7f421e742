"""What a push says of the services that do not run when it stops watching them."""

from types import SimpleNamespace

import pytest

from nefia.api.cluster import Services
from nefia.base.errors import ServiceFailed
from nefia.cli import config
from tests.admin.statuses import failed


@pytest.mark.parametrize(
    ("wait", "said"),
    [
        ({}, "Not running yet: vpn. See nefia service list."),
        (
            {"waits_for": "shop-web-1 is unhealthy"},
            "Not running yet: vpn (shop-web-1 is unhealthy). See nefia service list.",
        ),
        ({"awaits_jobs": True}, "The change of vpn takes effect when the running jobs have ended."),
    ],
)
def test_it_says_what_a_service_waits_for(monkeypatch, capsys, wait, said):
    monkeypatch.setattr(config, "WATCH_SECONDS", -1)
    listed = Services(node_id="node-1", services=[failed(error=None, failures=0, **wait)])
    config._watch_services(SimpleNamespace(call=lambda request: listed))
    assert capsys.readouterr().err == f"{said}\n"


@pytest.mark.parametrize(("state", "seconds"), [("starting", 100), ("running", 7)])
def test_a_project_that_fails_late_fails_the_push(monkeypatch, state, seconds):
    clock = SimpleNamespace(now=0.0, monotonic=lambda: clock.now)
    clock.sleep = lambda pause: setattr(clock, "now", clock.now + pause)
    monkeypatch.setattr(config, "time", clock)

    def call(request):
        project = failed(kind="compose", state="waiting", error="nginx has exited", failures=1)
        if clock.now < seconds:
            project = failed(kind="compose", state=state, error=None, failures=0)
        return Services(node_id="node-1", services=[project])

    with pytest.raises(ServiceFailed, match="nginx has exited"):
        config._watch_services(SimpleNamespace(call=call))
