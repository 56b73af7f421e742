"""What a chat hears of faults that leave all services running."""

import json
import os
import signal

import pytest

from tests.lab import faults
from tests.lab.chat import Chat
from tests.lab.hub import Hub, await_sessions
from tests.lab.links import Link
from tests.lab.tunnels import needs_wireguard
from tests.waiting import at_leisure

pytestmark = [pytest.mark.end_to_end, pytest.mark.netns, needs_wireguard, pytest.mark.timeout(900)]


def test_a_laptop_in_the_office_does_not_hide_the_people_at_home(site):
    hub = Hub(site)
    site.form(*hub.services())
    for number, node in enumerate(site.machines, 11):  # This makes the first link a local one.
        address = f"198.18.1.{number}/24"
        node.host.run("ip", "address", "add", address, "dev", "eth0", "noprefixroute")
    internet = Link()
    for group in (hub.connect(1, Link()), hub.connect(4, internet)):
        site.add(group.sending(group.all, every=2))
    chat = Chat(hub)

    internet.loss = 1
    told = chat.hears("4 of 4 devices outside the site fell silent together", 330)
    assert "Clients may NOT be served" in told
    assert site.serving().cli("cluster", "status", "--check").returncode == 0
    internet.loss = 0
    chat.hears("all clear")
    hub.groups[1].await_server()
    await_sessions(site)

    internet.loss = 1
    with faults.kill(site.settle()):
        assert "so far, 1 of 5 devices answered" in chat.hears("is down")
        chat.hears("4 of 4 devices outside the site have not followed")


def test_crashes_and_jobs_alert_and_any_node_shows_the_warning_of_another(site):
    app = {"name": "app", "kind": "command", "run": ["sh", "-c", "sleep 32; exit 1"]}
    vpn = Hub(site)
    site.form(*vpn.services(), app)
    chat = Chat(vpn)
    hub = site.serving()
    one, other = (each for each in site.machines if each is not hub)

    def has_pushed_four_periods():
        push = ("queue", "push", "--period", "2s", "--only-newest", "--queue", "reprot", "{}")
        return int(site.serving().json(*push)["task"]["id"]) >= 4

    at_leisure(has_pushed_four_periods, "four periods have passed")
    site.serving().json("queue", "push", "--period", "1h", "--queue", "report", "{}")
    work = hub.argv("queue", "work", "--queue", "report", "--retry-on", "75", "--", "false")
    hub.host.keep(*work)
    chat.hears("in the queue report has failed (exit code 1)")
    chat.hears("in the queue reprot has waited in vain")
    chat.hears("service app keeps failing", 150)

    one.config.write_text("mistake: true\n")
    os.kill(one.pid, signal.SIGHUP)
    chat.hears("[reload_failed]")
    for node, count in ((hub, 1), (other, 1), (one, 0)):
        why = json.loads(node.cli("cluster", "why", "-o", "json").stdout)["why"]
        # On a busy machine, cpu_scarce is recorded too.
        recorded = [each for each in why if each.startswith("Recorded for") and "CPU" not in each]
        assert len(recorded) == count, why
    hub.kill()
    one.kill()
    assert f"Recorded for {one.node_id} at " in other.cli("cluster", "why").stdout
