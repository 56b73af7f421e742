"""The page Machines, and maintenance without a shell."""

from unittest.mock import patch

import pytest
import trio
from attrs import evolve

from nefia.api.history import Failover
from nefia.api.remarks.alerts import AlertChannelFails
from nefia.api.remarks.causes import IsDrained, Requested
from nefia.api.remarks.node import CpuStarved
from nefia.api.remarks.tunnels import PeersNotSet
from nefia.config.alert_channels import Channels
from nefia.hub.actions import machines
from nefia.node.cluster import followers
from nefia.node.settings import FileDigest
from nefia.state.records import Event
from tests.alerts.simulated import MAIL, Phone
from tests.diagnosis.statuses import WARNING
from tests.hub.actions.office import PORTAL, refused
from tests.portal.web import *  # noqa: F403

pytestmark = pytest.mark.slow


@pytest.fixture
async def three(unformed):
    unformed.portal = evolve(PORTAL, maintenance=True)
    await unformed.cluster.form("n1", "n2", "n3")
    await trio.sleep(1)
    return Web(unformed)  # noqa: F405


async def maintain(admin, name):
    return await admin.press(await admin.open(f"/machine/maintain?id={name}"), "Begin maintenance")


async def test_a_dead_machine_is_shown_with_its_remedy_and_its_failover(three):
    admin, cluster = await three.admin(), three.office.cluster
    page = await admin.open("/machines")
    assert "survives the failure of 1 machine" in page.text
    assert page.text.count("It can take over.") == 2
    assert "No channel is set up" in page.text

    cluster.crash("n1")
    await trio.sleep(40)
    page = await admin.open("/machines")
    assert "n1Standby Unreachable It cannot take over: it does not answer" in page.text
    assert "If another machine fails, the VPN stops." in page.text
    warnings = page.one(id="warnings").text
    assert "n1" in warnings
    assert "has been unreachable" in warnings
    assert "unreachable for" not in warnings


@pytest.mark.release
async def test_an_old_warning_about_the_processor_does_not_hide_a_dead_machine(three):
    admin, cluster = await three.admin(), three.office.cluster
    cluster.up["n1"].node.conditions.add_source(lambda: [CpuStarved("n3", 300)])
    await trio.sleep(40)
    cluster.crash("n3")
    await trio.sleep(40)
    warnings = (await admin.open("/machines")).one(id="warnings").text
    assert warnings.index("n3 is down, or cut off") < warnings.index("too little CPU time")


@pytest.mark.release
async def test_no_machine_runs_a_vpn_that_is_stopped(three):
    admin = await three.admin()
    assert "It runs the VPN." in (await admin.open("/machines")).text
    three.office.is_up = False
    text = (await admin.open("/machines")).text
    assert "The VPN is down, so nobody can connect." in text
    assert "runs the VPN" not in text
    assert "survives" not in text


@pytest.mark.release
async def test_two_forgotten_drains_survive_nothing(three):
    admin = await three.admin()
    assert "Survives 1 node failure" in (await admin.open("/")).text
    for name in ("n2", "n3"):
        await three.office.ask("drain", id=name, reason="hunter2")
    await trio.sleep(1)
    assert "One node failure would stop it" in (await admin.open("/")).text
    assert (await three.office.ask("status"))["failure_tolerance"] == 1
    history = str(await (await three.office.admin())("history"))
    assert "n2 is drained" in history
    assert "hunter2" not in history


@pytest.mark.release
async def test_nothing_that_a_program_has_printed_is_shown(three):
    warnings = [PeersNotSet("wg0", "wg: hunter2"), AlertChannelFails("mail", "refused")]
    three.office.cluster.up["n1"].node.conditions.add_source(lambda: warnings)
    await trio.sleep(40)
    page = await (await three.admin()).open("/machines")
    assert PeersNotSet.general_remedy().replace("`", "") in page.text
    assert "Alerts are failing" in page.text
    assert "hunter2" not in str(await (await three.office.admin())("machines"))


@pytest.mark.release
async def test_each_machine_is_maintained_in_turn(three):
    admin, office = await three.admin(), three.office
    for name in ("n2", "n3", "n1"):
        await maintain(admin, name)
        await office.cluster.until(lambda: office.cluster.leader not in (None, name))  # noqa: B023
        other = "n2" if name != "n2" else "n3"
        page = await admin.open(f"/machine/maintain?id={other}")
        assert "Another machine is in maintenance" in page.text
        await admin.press(await admin.open(f"/machine/resume?id={name}"), "End maintenance")
        await trio.sleep(1)
    assert (await admin.open("/history")).text.count("is drained desk (portal") == 3


@pytest.mark.release
async def test_the_daemon_refuses_what_would_end_the_service(three):
    office = three.office
    admin = await office.admin()
    office.cluster.crash("n3")
    await trio.sleep(5)
    for name in ("n1", "n2"):
        with refused("indispensable"):
            await admin("drain", id=name)
    assert (await admin("drain", id="n3"))["changed"]


@pytest.mark.release
async def test_the_hub_is_not_drained_while_its_standbys_catch_up(three, monkeypatch):
    admin = await three.office.admin()
    monkeypatch.setattr(followers, "caught_up", lambda *_: frozenset())
    with refused("indispensable"):
        await admin("drain", id="n1")


@pytest.mark.release
async def test_the_holder_of_data_is_not_drained(three, monkeypatch):
    admin = await three.office.admin()
    services = three.office.cluster.up["n1"].node.services
    monkeypatch.setattr(services, "pinned_here", lambda: ["shop"])
    with refused("pinned_data"):
        await admin("drain", id="n1")


@pytest.mark.release
async def test_the_hub_is_not_drained_for_standbys_with_another_script(three):
    admin = await three.office.admin()
    for name, process in three.office.cluster.up.items():
        digest = FileDigest("new" if name == "n1" else "old")
        digest.is_code = True
        process.node.drift_monitor.update_files({"/opt/app/run": digest})
    await trio.sleep(1)
    with refused("other_code"):
        await admin("drain", id="n1")
    await admin("drain", id="n2")


def test_a_failover_is_shown_without_the_operators_reason():
    what = Failover("n1", "n2", (Requested("hunter2"),), 1000)
    with patch.object(machines, "what_happened", lambda _: what):
        event = machines._public_failover(Event(3, 9, 2, "failover", "n2", "", "hunter2", 5, 5))
    assert "n1 to n2" in event.detail
    assert "hunter2" not in repr(event)


@pytest.mark.release
async def test_two_requests_at_once_drain_one_machine(three):
    office = three.office
    secret = (await office.admin()).secret
    calls = [
        office.cluster.begin("n1", "portal_drain", secret=secret, id=it) for it in ("n2", "n3")
    ]
    await office.cluster.until(lambda: all(each.over for each in calls))
    assert len(office.cluster.up["n1"].node.placement_requests.drains()) == 1


@pytest.mark.release
@pytest.mark.parametrize("is_portal_first", [False, True])
async def test_the_portal_ends_no_operators_drain(three, is_portal_first):
    admin = await three.office.admin()
    if is_portal_first:
        await admin("drain", id="n2")
    await three.office.ask("drain", id="n2")
    await admin("drain", id="n2")
    with refused("drained_by_operator"):
        await admin("resume", id="n2")


@pytest.mark.release
async def test_staff_and_strangers_get_nothing_and_root_must_enable_it(three):
    office = three.office
    staff, admin = await office.sign_in("bob"), await office.admin()
    stranger = await office.invite("laptop")
    for action, params in (("machines", {}), ("drain", {"id": "n2"}), ("resume", {"id": "n2"})):
        with refused("not_allowed"):
            await staff(action, **params)
        with refused("signed_out"):
            await stranger(action, **params)
    office.portal = PORTAL
    with refused("maintenance_off"):
        await admin("drain", id="n2")
    assert "Maintain" not in (await (await three.admin()).open("/machines")).text


@pytest.mark.release
async def test_a_maintained_machine_must_stay_on_once_a_standby_has_died(three):
    admin, cluster = await three.admin(), three.office.cluster
    page = await maintain(admin, "n2")
    assert "n2 is in maintenance. Look again just before you switch it off" in page.text
    assert "Do not switch" not in page.text
    cluster.crash("n3")
    await trio.sleep(5)
    assert (await admin.open("/machines")).text.count("Do not switch n2 off now.") == 2


@pytest.mark.release
async def test_a_maintained_machine_must_stay_on_once_the_hub_has_died(three):
    admin, cluster = await three.admin(), three.office.cluster
    await maintain(admin, "n2")
    await trio.sleep(1)
    cluster.crash("n1")
    await trio.sleep(10)
    assert (await admin.open("/machines")).text.count("Do not switch n2 off now.") == 2


@pytest.mark.release
async def test_a_standby_that_has_become_the_hub_needs_a_new_confirmation(three):
    admin, cluster = await three.admin(), three.office.cluster
    form = await admin.open("/machine/maintain?id=n2")
    assert "no device notices" in form.text
    await three.office.ask("transfer_leader", to="n2")
    await trio.sleep(5)
    again = await admin.press(form, "Begin maintenance")
    assert "The role of n2 has changed" in again.text
    assert "move to another machine" in again.text
    assert (cluster.leader, cluster.up["n2"].node.placement_requests.drains()) == ("n2", {})
    await admin.press(again, "Begin maintenance")
    await cluster.until(lambda: cluster.leader not in (None, "n2"))


@pytest.mark.release
async def test_a_machine_that_is_off_for_maintenance_is_no_fault_and_no_operators(three):
    admin, cluster = await three.admin(), three.office.cluster
    await maintain(admin, "n1")
    await trio.sleep(5)
    cluster.crash("n1")
    await trio.sleep(40)
    devices = (await admin.open("/")).text
    assert "n1 is off for maintenance. If another machine fails, the VPN stops." in devices
    assert "needs attention" not in devices


def test_a_failover_blames_no_operator_for_a_drain():
    what = Failover("n1", "n2", (IsDrained(),), 1000)
    with patch.object(machines, "what_happened", lambda _: what):
        event = machines._public_failover(Event(3, 9, 2, "failover", "n2", "", "", 5, 5))
    assert "it is in maintenance" in event.detail


async def test_a_new_alert_channel_is_shown_at_once(unformed):
    phone = Phone(unformed.cluster)
    phone.file = Channels()
    await unformed.cluster.form("n1")
    admin = await Web(unformed).admin()  # noqa: F405
    assert "No channel is set up" in (await admin.open("/machines")).text
    phone.file = Channels(cluster="office", channels=(MAIL,))
    assert "Alerts go to 1 channel" in (await admin.open("/machines")).text


async def test_the_newest_backup_is_shown(unformed):
    await unformed.cluster.form("n1")
    admin = await Web(unformed).admin()  # noqa: F405
    assert "No backup is on record" in (await admin.open("/machines")).text
    await unformed.cluster.ask("n1", "backup_made", sha256="a" * 64, lacks=["copy"])
    assert "It lacks a confirmed copy." in (await admin.open("/machines")).text
    await unformed.cluster.ask("n1", "backup_copied", sha256="a" * 64)
    assert "Made on n1, and complete." in (await admin.open("/machines")).text


@pytest.mark.release
async def test_the_list_of_devices_names_the_warning_of_a_standby(three):
    three.office.cluster.up["n2"].node.conditions.add_source(lambda: [WARNING])
    await trio.sleep(5)
    assert f"n2: {WARNING.headline}" in (await (await three.admin()).open("/")).text
