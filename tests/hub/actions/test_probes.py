"""The hub's side of `nefia tunnel test`: whom it admits, with which rights, and for how long."""

import pytest
import trio

from nefia.api.hub.probes import PROBE_SECONDS
from nefia.base.errors import Conflict, InvalidArgument, Overloaded, ServiceFailed
from nefia.config.tunnel.wg_quick import parse_tunnel_file
from nefia.hub.link.hook_overrides import HookOverrides
from nefia.hub.peers.admission import admit
from nefia.hub.peers.probes import MAX_PROBES, Probes
from tests.hub.actions.office import HUB_KEY, MEMBER_PORT, PRINTER, WG0, new_key

pytestmark = pytest.mark.slow


class Link:
    """Gives the office's wg0 real probes, and keeps what its link would get."""

    def __init__(self, office) -> None:
        self.office = office
        office.files["wg0"] = parse_tunnel_file(
            WG0.replace("Address", "ListenPort = 51820\nAddress")
        )
        node = office.cluster.up[office.cluster.leader].node
        self.probes = Probes(node.history.clock)
        self._make = office._tunnel
        self._store = self._make(node, "wg0").store
        office._tunnel = self._tunnel

    def _tunnel(self, node, name):
        tunnel = self._make(node, name)
        tunnel.probes = self.probes
        tunnel.sync_peers = self.sync
        return tunnel

    async def sync(self) -> bool:
        file = self.office.files["wg0"]
        admission = admit("wg0", file, self._store.registry(), {}, HookOverrides())
        self.given = await self.probes.beside(admission, file)
        return True

    async def probe(self, **params):
        key = new_key()
        return key, await self.office.tunnel("probe_admit", public_key=key, **params)


@pytest.fixture
def link(office, monkeypatch):
    async def here(function, *arguments, **_):
        return function(*arguments)

    monkeypatch.setattr(trio.to_thread, "run_sync", here)
    return Link(office)


async def test_a_probe_is_no_device_and_expires_by_itself(office, link):
    listed = await office.tunnel("list", removed=True)
    key, probe = await link.probe()
    _, second = await link.probe()
    assert [*probe["addresses"], *second["addresses"]] == ["10.77.0.30/32", "10.77.0.29/32"]
    assert key in link.given.peers
    assert key not in link.given.known, "only the endpoints of known keys are recorded and logged"
    assert link.probes.hidden_in({key: 1, PRINTER: 2}) == {PRINTER: 2}
    assert await office.tunnel("list", removed=True) == listed
    assert not await office.history()

    await trio.sleep(PROBE_SECONDS + 1)
    await link.sync()
    assert key not in link.given.peers
    assert not (await office.tunnel("probe_end", public_key=key))["was_admitted"]
    assert (await link.probe())[1]["addresses"] == probe["addresses"]


async def test_a_probe_follows_its_device(office, link):
    await office.tunnel("access_allow", group="staff", to=["any"], default="none")
    await office.tunnel("add", name="eve", public_key=new_key(), group="staff")
    key, probe = await link.probe(device="eve")
    [address] = probe["addresses"]
    assert link.given.restriction.groups[address] == "staff"
    await office.tunnel("set", name="eve", group="guests")
    assert link.given.restriction.groups[address] == "guests"
    await office.tunnel("disable", name="eve")
    assert key not in link.given.peers
    assert not (await link.probe(device="eve"))[1]["addresses"]


async def test_a_probe_gives_way_to_a_device_and_takes_no_used_address(office, link):
    key, _ = await link.probe()
    await office.tunnel("add", name="a", public_key=new_key(), allowed_ips=["10.77.0.30"])
    assert key not in link.given.peers
    await office.tunnel("remove", name="a")
    await office.tunnel("probe_end", public_key=key)
    assert [*(await link.probe())[1]["addresses"]] == ["10.77.0.29/32"]


async def test_no_known_key_becomes_a_probe(office, link):
    removed = new_key()
    await office.tunnel("add", name="leaver", public_key=removed)
    await office.tunnel("remove", name="leaver")
    for key in (removed, PRINTER, HUB_KEY):
        with pytest.raises(Conflict):
            await office.tunnel("probe_admit", public_key=key)
    with pytest.raises(InvalidArgument):
        await office.tunnel("probe_admit", public_key="x\n[Peer]")


async def test_probes_are_limited_and_need_a_running_hub(office, link):
    for _ in range(MAX_PROBES):
        await link.probe()
    with pytest.raises(Overloaded):
        await link.probe()
    office.is_up = False
    with pytest.raises(ServiceFailed, match="not running"):
        await link.probe()


@pytest.mark.landing(first=3)
@pytest.mark.parametrize(
    ("to", "ports", "server", "allowed"),
    [
        ("10.1.0.0/16", [], "10.1.0.53", True),
        ("10.1.0.0/16", ["50-60/udp"], "10.1.0.53", True),
        ("10.1.0.0/16", ["53/tcp"], "10.1.0.53", False),
        ("10.2.0.0/16", [], "10.1.0.53", False),
        ("hub", [], "10.77.0.1", True),
        ("hub", [], "10.77.0.2", False),
        ("peers", [], "10.77.0.2", True),
        ("peers", [], "192.168.7.1", False),
        ("group:other", [], "10.77.0.2", False),
        ("internet", [], "192.0.2.53", True),
        ("internet", [], "10.1.0.53", False),
    ],
)
async def test_a_name_server_that_the_rules_drop_is_named(office, to, ports, server, allowed):
    await office.tunnel("defaults", client={"dns": [server], "routes": ["0.0.0.0/0", "::/0"]})
    await office.tunnel("add", name="eve", public_key=new_key(), group="guests")
    await office.tunnel("access_allow", group="guests", to=[to], ports=ports, default="none")
    verdict = await office.tunnel("access_check", group="guests", address=server, ports="53/udp")
    assert verdict["allowed"] is allowed
    warnings = (await office.tunnel("name_server_check"))["warnings"]
    advice = f"allow --port 53/udp --port 53/tcp --service wg0 guests {server}"
    assert [each.endswith(advice) for each in warnings] == ([] if allowed else [True])


@pytest.mark.parametrize(
    ("ports", "is_closed"), [([], True), (["9000-9999/tcp"], True), (["9700/tcp"], False)]
)
async def test_a_port_of_the_members_is_closed_unless_a_rule_names_it(office, ports, is_closed):
    if ports:
        await office.tunnel("access_allow", group="guests", to=["any"], ports=ports, default="none")
    address, port = MEMBER_PORT
    asked = {"group": "guests", "address": address, "ports": f"{port}/tcp"}
    verdict = await office.tunnel("access_check", **asked)
    assert (verdict["allowed"], verdict["is_member_port"]) == (not is_closed, is_closed)


async def test_a_name_server_outside_the_tunnel_needs_no_rule(office):
    await office.tunnel("defaults", client={"dns": ["192.0.2.53", "example.org"]})
    await office.tunnel("add", name="eve", public_key=new_key(), group="guests")
    await office.tunnel("access_allow", group="guests", to=["10.1.0.1"], default="none")
    assert not (await office.tunnel("name_server_check"))["warnings"]
