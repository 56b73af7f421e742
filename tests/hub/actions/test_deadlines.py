"""The provider's approval runs out: for people who cannot be checked, and for their devices."""

from contextlib import ExitStack
from random import Random
from unittest.mock import AsyncMock, patch

import pytest
import trio

from nefia.api.hub.rechecks import ProviderAnswer
from nefia.config.tunnel.wg_quick import parse_tunnel_file
from nefia.hub.actions.lifetimes import POLL_SECONDS
from nefia.state.records import Identity, SealedSecret, UncheckedPerson
from tests.hub.actions.directory import Directory
from tests.hub.actions.office import HOUR, HUB_KEY, ISSUER, WG0, Office, new_key
from tests.hub.actions.restoring import restore, save
from tests.hub.actions.staff import STAFF, kept_out

pytestmark = pytest.mark.slow

DEADLINE = 12.0
ON = {"recheck": 600.0, "recheck_grace": 4.0, "recheck_sign_in": DEADLINE}
CHANGES = ["client", "issuer", "key"]


async def staffed(office: Office) -> Directory:
    office.configure(**ON)
    await (directory := Directory(office)).hire(*STAFF)
    return directory


def push(office: Office, change: str = "") -> None:
    """Make the tokens unusable. Without a `change`, roll that back."""
    settings = {"client": {"client_id": "protal"}, "issuer": {"issuer": ISSUER + "/"}}
    office.configure(**ON | settings.get(change, {}))
    key = new_key() if change == "key" else HUB_KEY
    office.files["wg0"] = parse_tunnel_file(WG0.replace(HUB_KEY, key))


async def upgrade(office: Office, released: ExitStack) -> None:
    released.close()
    await office.cluster.restart("n1")
    await office.cluster.new_leader()


@pytest.fixture
def released():
    """Until it is closed, leaders store no deadlines and no lifetimes, like those of 0.4.0."""
    with ExitStack() as patches:
        for name in (
            "people.deadlines.Deadlines.start",
            "people.deadlines.Deadlines.renew",
            "actions.rechecks.start_lifetimes",
            "actions.lifetimes._apply_lifetime",
        ):
            patches.enter_context(patch(f"nefia.hub.{name}", AsyncMock()))
        keeps_tokens = "nefia.hub.people.deadlines.Deadlines.could_rollback_help"
        patches.enter_context(patch(keeps_tokens, return_value=True))
        yield patches


@pytest.mark.parametrize("change", CHANGES)
async def test_a_mistake_that_is_rolled_back_costs_no_token(office, change):
    directory = await staffed(office)
    push(office, change)
    for _ in range(2):
        await directory.round()
    assert "Carl" in (await directory.warnings()).get("sign_in_due", "")
    push(office)
    del directory.claims["bob"]
    await trio.sleep(DEADLINE)
    await directory.round()
    assert await kept_out(office) == {"bob"}
    assert not await directory.warnings()


@pytest.mark.parametrize("change", CHANGES)
async def test_whoever_cannot_be_checked_has_a_bounded_time(office, change):
    directory = await staffed(office)
    push(office, change)
    await directory.round()
    await trio.sleep(DEADLINE - 1)
    await directory.round()
    assert not await kept_out(office)
    assert len(office.tunnels.of(SealedSecret).records) == len(STAFF)
    await trio.sleep(1)
    for _ in range(2):
        await directory.round()
    assert await kept_out(office) == {*STAFF}
    assert [*await directory.warnings()] == ["lapsed"]
    assert not office.tunnels.of(SealedSecret).records
    assert (await office.history())[-1][1].startswith("recheck_sign_in")
    push(office)
    await directory.sign_in("anna")
    await directory.round()
    assert await kept_out(office) == {"bob", "carl"}


async def test_neither_a_failover_nor_a_restore_extends_the_time(three):
    directory = await staffed(three)
    saved = save(three)
    push(three, "client")
    await directory.round()
    due = await three.ask("recheck_list")
    await three.fail_over()
    await restore(three, saved)
    await directory.round()
    assert await three.ask("recheck_list") == due
    assert [each["risk"] for each in due["people"]] == ["unchecked"] * len(STAFF)


async def test_a_sign_in_without_a_token_is_good_for_that_time_and_says_so(office):
    directory = await staffed(office)
    admin = await office.admin()
    assert not (await admin("me"))["are_people_at_risk"]
    push(office, "client")
    await directory.round()
    await trio.sleep(DEADLINE / 2)
    anna = await office.sign_in("anna")
    bob = await directory.sign_in("bob")
    assert (await anna("me"))["sign_in_by"]
    assert not (await anna("me"))["are_people_at_risk"]
    assert not (await bob("me"))["sign_in_by"]
    assert (await admin("me"))["are_people_at_risk"]
    await trio.sleep(DEADLINE / 2)
    for _ in range(2):
        await directory.round()
    assert await kept_out(office) == {"carl"}
    assert len(office.tunnels.of(SealedSecret).records) == 1, "Anna waits for no old token"
    await trio.sleep(DEADLINE / 2)
    await directory.round()
    assert await kept_out(office) == {"anna", "carl"}


@pytest.mark.parametrize(("has_token", "fault"), [(0, "failed"), (1, "lost"), (2, "refused")])
async def test_no_time_runs_out_while_nobody_can_sign_in(office, has_token, fault):
    directory = await staffed(office)
    push(office, "client")
    for name in STAFF[:has_token]:
        await directory.sign_in(name)
    await directory.round()
    directory.fault = fault
    await trio.sleep(DEADLINE)
    await directory.round()
    assert not await kept_out(office)
    directory.fault = ""
    await directory.round()
    assert await kept_out(office) == {*STAFF[has_token:]}


@pytest.mark.parametrize(("failing", "in_the_end"), [({"bob"}, {"bob"}), ({"anna", "bob"}, set())])
async def test_a_failure_about_one_person_is_no_outage(office, failing, in_the_end):
    async def as_dex(question):
        if question.subject in failing:
            return ProviderAnswer(question.number, "failed", cause="status 500")
        return await refresh(question)

    directory = await staffed(office)
    refresh = directory.refresh
    directory.refresh = as_dex
    await directory.round()
    assert not await kept_out(office)
    await trio.sleep(DEADLINE)
    await directory.round()
    assert await kept_out(office) == in_the_end
    directory.refresh = refresh
    await directory.round()
    assert not await kept_out(office)
    assert not await directory.warnings()


async def test_without_recheck_nobody_has_to_sign_in(office):
    directory = await staffed(office)
    push(office, "client")
    await directory.round()
    office.configure()
    await trio.sleep(DEADLINE)
    await directory.round()
    assert not await kept_out(office)
    assert not office.tunnels.of(UncheckedPerson).records


async def test_the_time_starts_no_earlier_than_the_upgrade(unformed, released):
    office = unformed
    await office.cluster.form("n1")
    directory = await staffed(office)
    push(office, "client")
    await office.sign_in("anna")
    await directory.round()
    await trio.sleep(DEADLINE)
    await upgrade(office, released)
    await directory.round()
    assert not await kept_out(office)
    assert len(office.tunnels.of(SealedSecret).records) == len(STAFF)
    await trio.sleep(DEADLINE)
    await directory.round()
    assert await kept_out(office) == {*STAFF}


@pytest.mark.release
@pytest.mark.parametrize(
    "seed", [0, *(pytest.param(seed, marks=pytest.mark.release) for seed in range(1, 30))]
)
async def test_nobody_is_cut_off_unwarned_and_no_leaver_stays(office, seed):
    directory = await staffed(office)
    random = Random(seed)
    approved = dict.fromkeys(STAFF, trio.current_time())
    for _ in range(25):
        name = random.choice(STAFF)
        match random.choice(("push", "push", "fault", "block", "sign in", "sign in", "wait")):
            case "push":
                push(office, random.choice(("", "", "client", "key")))
            case "fault":
                directory.fault = random.choice(("", "", "failed"))
            case "block":
                directory.claims[name] = ()
            case "sign in":
                directory.claims[name] = ("staff",)
                await random.choice((office, directory)).sign_in(name)
                approved[name] = trio.current_time()
            case "wait":
                await trio.sleep(DEADLINE / 2)
        before = await kept_out(office)
        warned = (await directory.warnings()).get("sign_in_due", "")
        began = trio.current_time()
        await directory.round()
        answers = dict(directory.answers)
        approved |= {who: began for who, said in answers.items() if said == "vouched"}
        for who in await kept_out(office) - before:
            assert not directory.fault, "an outage has removed somebody"
            if answers.get(who) != "refused":
                assert who.title() in warned
                assert trio.current_time() - approved[who] >= DEADLINE - 0.1
    directory.fault = ""
    directory.claims = {}
    for _ in range(3):
        await directory.round()
        await trio.sleep(DEADLINE)
    assert await kept_out(office) == {*STAFF}


def hours_left(office: Office, key: str) -> int | None:
    """Return the device's own expiry, to the nearest hour."""
    expires_ms = office.tunnels.table.records["wg0", key].expires_ms
    now_ms = office.cluster.up[office.cluster.leader].machine.time_ms
    return round((expires_ms - now_ms) / 1000 / HOUR) if expires_ms else None


@pytest.mark.parametrize(
    ("invitation", "usual", "at_first", "after_sign_in"),
    [
        ({"person": "anna"}, "", 24, 24),
        ({"person": "anna"}, "2h", 2, 24),
        ({"person": "anna"}, "100h", 24, 24),
        ({"person": "anna", "expires": "50h"}, "", 50, 50),
        ({"person": "anna", "unset": ["expires"]}, "", None, None),
        ({}, "", None, None),
    ],
)
async def test_a_device_that_is_invited_for_staff_has_their_lifetime(
    office, invitation, usual, at_first, after_sign_in
):
    await office.sign_in("anna")
    if usual:
        await office.tunnel("defaults", lifetime=usual)
    await (await office.invite("laptop", **invitation)).use(key := new_key())
    assert hours_left(office, key) == at_first
    await Directory(office).round()
    assert hours_left(office, key) == at_first
    await office.sign_in("anna")
    assert hours_left(office, key) == after_sign_in


async def test_existing_devices_get_their_lifetime_from_the_upgrade(
    unformed, released, monkeypatch
):
    office = unformed
    await office.cluster.form("n1")
    await office.sign_in("anna")
    keys = {name: new_key() for name in ("invited", "assigned", "forever", "routed", "guest")}
    with monkeypatch.context() as older:
        older.setattr("nefia.hub.actions.portal.with_lifetime", lambda asked, _: asked)
        await (await office.invite("invited", person="anna")).use(keys["invited"])
    await (await office.invite("forever", person="anna", unset=["expires"])).use(keys["forever"])
    await (await office.invite("guest")).use(keys["guest"])
    for name, ips in (("assigned", []), ("routed", ["10.77.0.20/32", "192.168.9.0/24"])):
        await office.tunnel("add", name=name, public_key=keys[name], allowed_ips=ips)
        await office.assign_as_0_10(name, Identity(ISSUER, "anna"))
    await Directory(office).round()
    assert not any(hours_left(office, key) for key in keys.values())
    await upgrade(office, released)
    await Directory(office).round()
    left = {name: hours for name, key in keys.items() if (hours := hours_left(office, key))}
    assert left == {"invited": 24, "assigned": 24}
    index = (await office.ask("status"))["last_index"]
    await Directory(office).round()
    assert (await office.ask("status"))["last_index"] == index


async def push_lifetime(office: Office, hours: float) -> None:
    office.configure(lifetime=hours * HOUR)
    await trio.sleep(POLL_SECONDS + 1)


async def test_a_shorter_lifetime_binds_the_existing_devices(office):
    await push_lifetime(office, hours=2)
    keys = {"early": (await (await office.sign_in("bob")).add_device("early"))["public_key"]}
    await push_lifetime(office, hours=24)
    await office.sign_in("anna")
    for name, terms in {"usual": {}, "fixed": {"expires": "20h"}, "routed": {}}.items():
        invitation = await office.invite(name, person="anna", **terms)
        keys[name] = (await invitation.use())["public_key"]
    await office.set_as_0_10("routed", allowed_ips=("10.77.0.20/32", "192.168.9.0/24"))

    preview = await office.ask("lifetime_preview", lifetime="8h")
    assert preview == {"devices": "usual", "count": 1, "are_bound": True}
    for hours in (8, 100):
        await push_lifetime(office, hours)
        left = {name: hours_left(office, key) for name, key in keys.items()}
        assert left == {"early": 2, "usual": 8, "fixed": 20, "routed": 24}
    assert "cut to 8h, which ends 1 of them" in (await office.history())[-1][0]


async def test_an_upgrade_alone_shortens_no_lifetime(unformed, released):
    office = unformed
    await office.cluster.form("n1")
    key = (await (await office.sign_in("anna")).add_device("phone"))["public_key"]
    assert not (await office.ask("lifetime_preview", lifetime="8h"))["are_bound"]
    await push_lifetime(office, hours=8)
    await upgrade(office, released)
    await push_lifetime(office, hours=8)
    assert hours_left(office, key) == 24
    await push_lifetime(office, hours=7)
    assert hours_left(office, key) == 7


@pytest.mark.release
async def test_a_shorter_lifetime_waits_for_a_leader_that_runs_the_tunnel(three):
    key = (await (await three.sign_in("anna")).add_device("phone"))["public_key"]
    await push_lifetime(three, hours=24)
    three.is_up = False
    await push_lifetime(three, hours=8)
    assert hours_left(three, key) == 24
    await three.fail_over()
    three.is_up = True
    await push_lifetime(three, hours=8)
    assert hours_left(three, key) == 8


@pytest.mark.release
async def test_a_lifetime_that_only_the_leader_has_cuts_nothing(three):
    key = (await (await three.sign_in("anna")).add_device("phone"))["public_key"]
    await push_lifetime(three, hours=24)
    for name, member in three.cluster.up.items():
        own = "8h" if name == three.cluster.leader else "24h"
        member.node.drift_monitor.update({"services[1].openid.lifetime": own})
    await trio.sleep(2)
    await push_lifetime(three, hours=8)
    assert hours_left(three, key) == 24


@pytest.mark.release
async def test_a_restore_from_before_a_cut_needs_no_second_cut(office):
    await push_lifetime(office, hours=24)
    saved = save(office)
    await push_lifetime(office, hours=8)
    await restore(office, saved)
    await push_lifetime(office, hours=8)
    assert sum("cut to 8h" in what for what, _ in await office.history()) == 1
