"""The settings of the hub's DNS, and the name servers of the files in use."""

import pytest
import trio
from msgspec.structs import replace

from nefia.base.errors import Conflict, InvalidArgument
from nefia.hub.actions import dns
from nefia.hub.dns.closed_groups import LOOK_SECONDS, ClosedGroups
from nefia.hub.dns.memory import DnsMemory
from nefia.hub.dns.resolvers import Readiness
from nefia.hub.peers.peer_directory import FilePeers, PeerDirectory
from nefia.state.commands import RecordFiles, SetTunnelDns
from nefia.state.records import IssuedFile, TunnelDns
from tests.hub.actions.dns_stubs import OLD
from tests.hub.actions.dns_stubs import without_dnsmasq as without_dnsmasq
from tests.hub.actions.office import Office, new_key, refused
from tests.hub.actions.restoring import restore, restore_alone, save, without_kernel  # noqa: F401
from tests.node.old_data import rewriting_commands

pytestmark = pytest.mark.slow

HUB = "10.77.0.1"
NEW = "10.1.0.54"
IN_BRANCH = "192.168.7.53"


async def add(office: Office, name: str, **settings) -> dict:
    return (await office.tunnel("add", name=name, public_key=new_key(), **settings))["peer"]


async def test_files_name_the_hub_while_it_is_on_and_keep_their_search_domains(office):
    await office.tunnel("defaults", client={"dns": [OLD, "corp.example.com"]})
    await add(office, "before")

    result = await office.tunnel("dns_on", upstreams=[OLD])
    await add(office, "after")
    await office.tunnel("dns_on", upstreams=[NEW])

    assert result["hub"]["new_files"] == [HUB, "corp.example.com"]
    assert (await office.peer("before"))["outdated"] == ["DNS"]
    assert (await office.peer("after"))["outdated"] == []
    assert not (await office.tunnel("dns_on"))["changed"]
    off = (await office.tunnel("dns_off"))["hub"]
    assert off["new_files"] == [NEW, "corp.example.com"]
    assert off["files"] == 1
    assert (await office.peer("after"))["dns_name"] is None


async def test_settings_that_would_break_names_are_refused(office):
    for wrong in (
        {"upstreams": []},
        {"upstreams": [HUB]},
        {"upstreams": ["10.1.0.53#5353"]},
        {"upstreams": ["fd00::1%\nserver=10.6.6.6"]},
        {"domain": "com"},
        {"domain": "vpn.local"},
        {"domain": "example.com"},  # The portal is in it.
        {"domain": "a.internal/\nserver=10.6.6.6"},
        {"forwards": {"x.vpn.internal": [NEW]}},
        {"forwards": {"5.0.77.10.in-addr.arpa": [NEW]}},
    ):
        with pytest.raises(InvalidArgument):
            await office.tunnel("dns_on", **{"upstreams": [OLD]} | wrong)
    assert (await office.tunnel("dns"))["dns"] is None


async def test_nobody_takes_a_name_that_is_in_use(office):
    await office.tunnel("dns_on", upstreams=[OLD])
    await office.tunnel("dns_name", name="payroll.vpn.internal", addresses=["10.1.0.20"])
    assert (await add(office, "Anna.PC"))["dns_name"] == "anna-pc.vpn.internal"
    await add(office, "other")

    for name in ("anna_pc", "Payroll", "PRINTER"):
        with refused("name_taken"):
            await add(office, name)
        with refused("name_taken"):
            await office.tunnel("rename", name="other", new_name=name)
        with pytest.raises(Conflict):
            await office.invite(name)
    for name in ("anna-pc", "hub"):
        with pytest.raises(Conflict):
            await office.tunnel("dns_name", name=name, addresses=["10.1.0.20"])
    renamed = await office.tunnel("rename", name="Anna.PC", new_name="anna-pc")
    assert renamed["peer"]["dns_name"] == "anna-pc.vpn.internal"


async def test_an_expired_device_keeps_its_name_and_older_namesakes_are_listed(office):
    await add(office, "Printer")
    await add(office, "Anna.PC", expires="1s")
    await trio.sleep(2)
    result = await office.tunnel("dns_on", upstreams=[OLD])

    assert "named after their addresses: Printer, printer." in result["hub"]["warnings"][0]
    with refused("name_taken"):
        await add(office, "anna-pc")
    assert (await add(office, "Anna.PC"))["dns_name"] == "anna-pc.vpn.internal"


async def test_only_a_bare_request_takes_the_new_files_back(office):
    await office.tunnel("dns_on", upstreams=[OLD])
    await office.tunnel("defaults", client={"dns": [OLD]})
    assert (await office.tunnel("dns_on", upstreams=[NEW]))["hub"]["new_files"] == [OLD]
    assert (await office.tunnel("dns_on"))["hub"]["new_files"] == [HUB]


async def test_a_group_that_is_kept_from_it_on_purpose_causes_no_warning(office):
    for group in ("contractors", "staff"):
        await office.tunnel("access_allow", group=group, to=[OLD], default="none")
    await add(office, "eve", group="contractors", client={"dns": []})
    hub = (await office.tunnel("dns_on", upstreams=[OLD]))["hub"]
    assert hub["closed_groups"] == ["staff"]
    assert hub["warnings"] == []


async def test_no_new_file_of_a_group_without_it_names_the_hub(office):
    await office.tunnel("defaults", client={"dns": [OLD, "corp.example.com"]})
    await office.tunnel("dns_on", upstreams=[OLD])
    await add(office, "before", group="contractors")

    result = await office.tunnel("dns_on", without=["contractors", "typo"])

    assert result["hub"]["warnings"] == ["The group typo has neither devices nor rules."]
    assert (await office.peer("before"))["outdated"] == ["DNS"]
    await add(office, "after", group="contractors")
    assert (await office.peer("after"))["outdated"] == []
    assert (await office.tunnel("dns"))["files"] == 1
    for name, group, has_dns in (("eve", "contractor", False), ("ann", "staff", True)):
        made = await (await office.sign_in(name, group)).add_device("laptop")
        assert (f"DNS = {HUB}" in made["config"]) == has_dns
    assert (await office.tunnel("dns_on", upstreams=[NEW]))["hub"]["dns"]["without"]
    await office.tunnel("dns_on", without=[])
    assert (await office.peer("before"))["outdated"] == []


async def closed_groups(office: Office) -> list[tuple[str, str]]:
    """Look as a new leader would, and return the level and the group of each remark."""
    node = office.cluster.up[office.cluster.leader].node
    tunnel = office.tunnels_of(node)["wg0"]
    file = FilePeers(await tunnel.file(), tunnel.overrides)
    watch = ClosedGroups(node, tunnel, DnsMemory(node.replica, "wg0"))
    await watch.look(PeerDirectory("wg0", file, tunnel.store.registry()))
    return [(each.level, each.group) for each in watch.remarks]


async def test_only_a_file_that_names_the_hub_in_vain_is_an_outage(office):
    await office.tunnel("access_allow", group="staff", to=[OLD], default="none")
    await add(office, "before", group="staff")
    await office.tunnel("dns_on", upstreams=[OLD])
    await add(office, "own", group="staff", client={"dns": [OLD]})
    await add(office, "shut-out", group="quarantine")
    assert await closed_groups(office) == [("notice", "quarantine")]

    await add(office, "after", group="staff")
    assert await closed_groups(office) == [("warning", "staff"), ("notice", "quarantine")]
    await office.tunnel("disable", name="after")
    assert await closed_groups(office) == [("notice", "quarantine")]


async def test_the_warning_ends_when_only_the_devices_file_changes(office, nursery):
    await office.tunnel("access_allow", group="staff", to=[OLD], default="none")
    await office.tunnel("dns_on", upstreams=[OLD])
    await add(office, "laptop", group="staff")
    node = office.cluster.up[office.cluster.leader].node
    tunnel = office.tunnels_of(node)["wg0"]
    tunnel.in_force = await tunnel.file(), None
    watch = ClosedGroups(node, tunnel, DnsMemory(node.replica, "wg0"))
    nursery.start_soon(watch.run)
    await trio.sleep(2 * LOOK_SECONDS)
    assert [each.group for each in watch.remarks] == ["staff"]
    registry = tunnel.store.registry()

    issued = node.machine.tunnels.of(IssuedFile).records.values()
    await node.replica.change(RecordFiles(tuple(replace(it, name_servers=(OLD,)) for it in issued)))
    await trio.sleep(2 * LOOK_SECONDS)

    assert tunnel.store.registry() == registry
    assert watch.remarks == []


async def test_a_group_that_was_closed_before_the_upgrade_is_excused_until_it_opens(office):
    await office.tunnel("access_allow", group="staff", to=[OLD], default="none")
    await office.tunnel("defaults", client={"dns": [HUB]})
    await add(office, "laptop", group="staff")
    as_of_0_7 = SetTunnelDns("wg0", TunnelDns("wg0", HUB, "vpn.internal", (OLD,)))
    await office.cluster.up[office.cluster.leader].node.replica.change(as_of_0_7)
    for _ in range(2):
        assert await closed_groups(office) == [("notice", "staff")]

    await office.tunnel("access_allow", group="staff", to=[HUB])
    assert await closed_groups(office) == []
    await office.tunnel("access_revoke", group="staff", to=[HUB])
    assert await closed_groups(office) == [("warning", "staff")]


async def test_only_the_leader_must_reach_an_upstream_behind_a_device(office, monkeypatch):
    async def reports(*_) -> dns.Reports:
        silent = {IN_BRANCH: "is silent", OLD: "is silent"}
        return {office.cluster.leader: Readiness("", {}), "standby": Readiness("", silent)}

    monkeypatch.setattr(dns.DnsActions, "_ask_nodes", reports)

    result = await office.tunnel("dns_on", upstreams=[IN_BRANCH, OLD])

    assert result["hub"]["warnings"] == [f"From standby, the upstream {OLD} is silent."]


@pytest.mark.parametrize("action", ["remove", "disable"])
async def test_taking_away_the_way_to_an_upstream_warns(office, action):
    await office.tunnel("dns_on", upstreams=[IN_BRANCH])

    assert "warnings" not in await office.tunnel(action, name="printer")
    [warning] = (await office.tunnel(action, name="branch"))["warnings"]

    assert f"{IN_BRANCH} through branch. Devices no longer resolve names outside" in warning


@pytest.mark.parametrize(
    ("action", "settings", "said"),
    [
        ("person_suspend", {}, "Devices no longer resolve"),
        ("person_remove", {}, "Devices no longer resolve"),
        ("person_set", {"expires": "1h"}, "loses it when that device expires"),
    ],
)
async def test_ending_the_access_of_an_upstreams_person_warns(office, action, settings, said):
    address = (await add(office, "resolver"))["allowed_ips"][0].removesuffix("/32")
    await office.ask("person_add", name="Ann")
    await office.ask("person_assign", name="resolver", who="Ann", service="wg0", keep_key=True)
    await office.tunnel("dns_on", upstreams=[address])
    assert (await office.ask("person_set", who="Ann", device_limit=3))["warnings"] == []

    [warning] = (await office.ask(action, who="Ann", **settings))["warnings"]

    assert f"{address} through resolver" in warning
    assert said in warning


async def test_an_upstream_behind_a_device_that_expires_is_warned_of_beforehand(office):
    address = (await add(office, "resolver"))["allowed_ips"][0].removesuffix("/32")
    await add(office, "guest", expires="1h")
    assert (await office.tunnel("dns_on", upstreams=[address]))["hub"]["warnings"] == []

    [warning] = (await office.tunnel("set", name="resolver", expires="1h"))["warnings"]

    assert f"{address} through resolver, and loses it when that device expires" in warning
    assert (await office.tunnel("dns"))["warnings"] == [warning]
    assert "warnings" not in await office.tunnel("set", name="resolver", group="servers")
    await office.tunnel("set", name="resolver", unset=["expires"])
    assert (await office.tunnel("dns"))["warnings"] == []


@pytest.mark.release
async def test_a_restore_leaves_the_settings_as_they_are(three):
    office = three
    while_off = save(office)
    await office.tunnel("dns_on", upstreams=[OLD])
    while_on = save(office)
    await office.tunnel("dns_on", upstreams=[NEW])

    await restore(office, while_off)
    await restore(office, while_on)
    await restore_alone(office.cluster)

    shown = await office.tunnel("dns")
    assert shown["dns"]["upstreams"] == [NEW]
    assert not any("do not name the hub" in each for each in shown["warnings"])


async def test_the_history_keeps_every_value_that_a_change_replaces(office):
    await office.tunnel("dns_on", upstreams=[OLD])
    servers = {f"server-{number}": f"10.1.0.{number}" for number in range(1, 41)}
    for name, address in servers.items():
        await office.tunnel("dns_name", name=name, addresses=[address])
    await office.tunnel("dns_on", upstreams=[NEW])
    await office.tunnel("dns_off")

    events = (await office.ask("history", limit=1000))["events"]
    settings = [it for each in events for it in each["data"].get("settings", ())]
    assert f"upstreams: {NEW} (was {OLD})" in settings
    assert f"upstreams: none (was {NEW})" in settings
    for name, address in servers.items():
        assert f"servers[{name}].addresses: none (was {address})" in settings


@pytest.mark.parametrize(
    ("upgraded", "warning"),
    [
        ("before the file", f"The file of laptop names the name server {OLD}, which"),
        ("before the change", f"The file of laptop names the name server {OLD}, which"),
        ("after the change", f"files of laptop may name a name server that this closes: {OLD}"),
    ],
)
async def test_closing_the_name_server_of_a_file_in_use_warns(office, request, upgraded, warning):
    def reach(moment: str) -> None:
        if moment == upgraded:
            released.stop()

    def as_in_0_6_0(command):
        if not isinstance(command, RecordFiles):
            return command
        return RecordFiles(tuple(replace(each, name_servers=None) for each in command.files))

    released = rewriting_commands(as_in_0_6_0)
    released.start()
    request.addfinalizer(released.stop)
    await office.tunnel("access_allow", group="staff", to=[OLD, NEW], default="none")
    await office.tunnel("defaults", client={"dns": [OLD]})
    reach("before the file")
    await add(office, "laptop", group="staff")
    reach("before the change")
    await office.tunnel("defaults", client={"dns": [NEW]})
    reach("after the change")

    async def closing(server: str) -> list[str]:
        result = await office.tunnel("access_revoke", group="staff", to=[server], dry_run=True)
        return result["effect"]["warnings"]

    assert warning in (await closing(OLD))[0]
    assert f"The next file of laptop names the name server {NEW}" in (await closing(NEW))[0]
    await office.tunnel("rotate", name="laptop", public_key=new_key())
    assert await closing(OLD) == []
