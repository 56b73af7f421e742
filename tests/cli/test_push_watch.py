"""What a push says of the services that do not run when it stops watching them."""

from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from nefia.api.cluster import Services
from nefia.base.errors import ServiceFailed
from nefia.cli import config
from nefia.config.schema.compose import ComposeConfig
from nefia.config.schema.services import AddressConfig, CommandConfig
from nefia.config.schema.systemd import SystemdConfig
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
    config._watch_services(SimpleNamespace(call=lambda request: listed), (), 0)
    assert capsys.readouterr().err == f"{said}\n"


@pytest.fixture
def watch(monkeypatch):
    """Watch one service, whose status `at` gives for each time. Return how long that has taken."""
    clock = SimpleNamespace(now=0.0, monotonic=lambda: clock.now)
    clock.sleep = lambda pause: setattr(clock, "now", clock.now + pause)
    monkeypatch.setattr(config, "time", clock)

    def watched(at, fail_late=("vpn",)):
        def call(request):
            assert clock.now < 200, "the watch does not end"
            return Services(node_id="node-1", services=[at(clock.now)])

        config._watch_services(SimpleNamespace(call=call), fail_late, pushed_at=-1)
        return round(clock.now)

    return watched


def sound(state, seconds):
    return failed(state=state, since_ms=int(1000 * seconds), error=None, failures=0)


@pytest.mark.parametrize(("state", "seconds"), [("starting", 100), ("running", 7)])
def test_a_service_that_fails_late_fails_the_push(watch, state, seconds):
    crashed = failed(state="waiting", error="No module named 'stripe'", failures=1)
    with pytest.raises(ServiceFailed, match="stripe"):
        watch(lambda now: sound(state, now) if now < seconds else crashed)


def test_a_container_in_a_crash_loop_is_watched_until_the_daemon_decides(watch):
    crashed = failed(state="waiting", error="web keeps exiting", failures=1)

    def looping(now):
        return replace(sound("running", now), waits_for="web has just exited" if now > 2 else "")

    with pytest.raises(ServiceFailed, match="keeps exiting"):
        watch(lambda now: looping(now) if now < 40 else crashed)


def test_the_watch_of_a_container_that_crashes_for_good_ends(watch):
    with pytest.raises(ServiceFailed, match="vpn does not run steadily: web has just exited"):
        watch(lambda now: replace(sound("running", now), waits_for="web has just exited"))


def test_a_container_that_has_crashed_once_is_watched_until_it_has_recovered(watch):
    def recovering(now):
        return replace(sound("running", now), waits_for="web has just exited" * (5 < now < 15))

    assert watch(recovering) == 17


def test_a_restarted_service_is_watched_for_ten_seconds(watch):
    assert watch(lambda now: sound("running", now)) == 10


def test_a_service_that_the_push_has_left_running_is_not(watch):
    assert watch(lambda now: sound("running", now + 3)) == 2


def test_one_that_restarts_only_in_its_turn_is(watch):
    assert watch(lambda now: sound("running", 60 + now if now < 1 else now - 1)) == 11


def test_one_that_has_passed_its_check_is_not(watch):
    assert watch(lambda now: sound("running", now), fail_late=()) == 2


def test_the_watch_of_a_worker_with_short_batches_ends(watch):
    assert watch(lambda now: sound("running" if now % 2 < 1 else "starting", now % 1)) == 15


def test_the_services_that_fail_late():
    assert CommandConfig(name="a", run=("a",)).fails_late
    assert SystemdConfig(name="a", unit="a.service").fails_late
    assert ComposeConfig(name="a", file="/a.yaml", check_tcp="127.0.0.1:80").fails_late
    assert not CommandConfig(name="a", run=("a",), ready=("b",)).fails_late
    assert not CommandConfig(name="a", run=("a",), check_tcp="127.0.0.1:80").fails_late
    assert not SystemdConfig(name="a", unit="a.service", check=("b",)).fails_late
    assert not AddressConfig(name="a", address="192.0.2.1/24").fails_late
