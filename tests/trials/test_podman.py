"""A hub of docs/start/containers.md on three machines with Podman."""

import json
import re
from collections.abc import Iterator
from contextlib import ExitStack
from urllib.parse import urlencode

import pytest

from tests.lab.company import Company
from tests.lab.hosts import needs
from tests.lab.machines.container import INSIDE
from tests.lab.procedures import VIRTUAL_IP
from tests.lab.sniffer import Sniffer
from tests.portal.browser import Browser
from tests.portal.provider import CLIENT, SECRET, FakeProvider
from tests.trials import containers as page
from tests.trials.containers import (
    go_through,
    leftovers,
    patiently,
    settled,
    standby_of,
)
from tests.trials.podman_hub import EVENTS, is_healthy, podman_hub

pytestmark = [
    pytest.mark.machines,
    needs("mmdebstrap", "podman", "runc", "iptables", "pebble", "curl"),
]

MORE_SERVICES = """
  - name: job
    kind: command
    run: [sleep, infinity]
    user: nobody
  - name: events
    kind: reactor
    rules:
      - name: note
        match: {type: "nefia.*"}
        do: [{action: exec, run: [touch, /tmp/heard], user: nobody}]
"""
UNIT = "\n  - {name: web, kind: systemd, accept_local_data: [], unit: nginx}\n"


@pytest.fixture(scope="module")
def company(timeouts: dict[str, str]) -> Iterator[Company]:
    """A push has brought a command and the Reactor to all nodes."""
    with podman_hub(timeouts) as company:
        first = company.site.machines[0]
        first.config.write_text(first.config.read_text() + MORE_SERVICES)
        first.type(f"{INSIDE} nefia config push --yes")
        yield company


@pytest.fixture(scope="module")
def sniffer(company: Company) -> Sniffer:
    return Sniffer(company.router, [VIRTUAL_IP])


def test_the_containers_are_healthy(company: Company) -> None:
    settled(company)
    assert [node for node in company.site.machines if not is_healthy(node)] == []


def test_the_tunnels_test_names_the_page_whose_command_works(company: Company) -> None:
    standby = standby_of(company)
    assert re.search(rf"not tested .*{page.PAGE}", standby.refused("tunnel", "test"))
    page.try_tunnel_test(standby)


def test_a_unit_is_refused(company: Company) -> None:
    node = settled(company)
    text = node.config.read_text()
    node.config.write_text(text + UNIT)
    told = node.refused("config", "check")
    node.config.write_text(text)
    assert "in a container" in told


def test_a_command_restarts_and_the_daemon_reloads(company: Company) -> None:
    leader = settled(company)
    assert "job" in leader.ok("service", "list", "-o", "wide")
    leader.ok("service", "restart", "job")
    reloads = leader.log_text.count("reload")
    leader.type(f"{INSIDE} sh -c 'kill -HUP 1'")
    patiently(lambda: leader.log_text.count("reload") > reloads, "the daemon has reloaded")


def test_a_person_signs_in_by_openid_connect(company: Company) -> None:
    """The provider listens on the leader's loopback, which its container shares."""
    leader = settled(company)
    file = leader.config
    secret = file.with_name("portal-secret")
    secret.touch(0o600)
    secret.write_text(SECRET)

    async def sign_in(browser: Browser) -> str:
        start = await browser.client.get(f"{browser.url}/openid/start", follow_redirects=False)
        answer = urlencode(provider.authorize(start.headers["location"]))
        return (await browser.open(f"{browser.url}/openid/callback?{answer}")).text

    with ExitStack() as stack:
        provider = leader.host.call(stack.enter_context, FakeProvider())
        openid = {
            "issuer": provider.issuer,
            "client_id": CLIENT,
            "client_secret_file": f"/etc/nefia/{secret.name}",
            "claim": "groups",
            "staff": ["staff"],
        }
        portal = "    kind: portal\n"
        with_provider = f"{portal}    openid: {json.dumps(openid)}\n"
        file.write_text(file.read_text().replace(portal, with_provider))
        leader.type(f"{INSIDE} nefia config push --yes")
        assert settled(company) is leader
        text = company.browse(sign_in)
        # The provider ends with this test, and status would miss it in the later ones.
        leader.type(f"{INSIDE} nefia person suspend anna")
    assert "My devices" in text


@pytest.mark.parametrize("event", EVENTS)
def test_the_hub_moves_with_its_connections(company: Company, sniffer: Sniffer, event) -> None:
    go_through(company, sniffer, event)
    leader = settled(company)
    patiently(lambda: leader.succeeds(f"{INSIDE} test -e /tmp/heard"), "the Reactor has acted")


def test_a_stopped_leader_leaves_nothing_on_its_host(company: Company) -> None:
    """Meanwhile its files serve another container."""
    node = settled(company)
    stop, recover, start = page.RECOVER
    node.type(stop)
    assert node.inspect("State.ExitCode") == "0"
    assert not [each for each in leftovers(node) if re.search(f"nefia|wg0|{VIRTUAL_IP}", each)]
    assert "is correct" in node.type(re.sub("cluster recover.*", "config check", recover))
    node.type(start)
    settled(company)
