"""All losses of one round are judged together, and an administrator can confirm the held ones."""

from contextlib import nullcontext

import pytest
import trio
from structlog.testing import capture_logs

from nefia.base.errors import Conflict
from tests.hub.actions.directory import Directory
from tests.hub.actions.office import Office, new_key, refused
from tests.hub.actions.staff import GRACE, ON, STAFF, devices, staffed

pytestmark = pytest.mark.slow

LOSSES = {"refused": (), "not_admitted": ("/staff",), "lesser_group": ("contractor",)}


async def ruled(office: Office) -> Directory:
    await office.tunnel("access_allow", group="office", to=["hub", "10.1.0.0/16"], default="none")
    await office.tunnel("access_allow", group="contractors", to=["hub"])
    return await staffed(office)


async def losers(office: Office) -> set[str]:
    found = (await devices(office)).items()
    return {name for name, it in found if (it["state"], it["group"]) != ("active", "office")}


async def risks(office: Office) -> dict[str, str]:
    return {it["name"].lower(): it["risk"] for it in (await office.ask("recheck_list"))["people"]}


@pytest.mark.parametrize("risk", LOSSES)
async def test_one_loss_applies_at_once_and_many_after_the_grace(office, risk):
    directory = await ruled(office)
    directory.claims["anna"] = LOSSES[risk]
    await directory.round()
    assert await losers(office) == {"anna"}
    directory.claims = dict.fromkeys(STAFF, LOSSES[risk])
    for _ in range(2):
        await directory.round()
        assert await losers(office) == {"anna"}
        await trio.sleep(GRACE / 2)
    assert await risks(office) == {"bob": risk, "carl": risk}
    assert "Carl" in (await directory.warnings())["grace"]
    await directory.round()
    assert await losers(office) == {*STAFF}
    assert not await risks(office)


async def test_losses_of_different_forms_add_up(office):
    directory = await ruled(office)
    directory.claims = dict(zip(STAFF, LOSSES.values(), strict=True))
    await directory.round()
    assert not await losers(office)
    assert await risks(office) == dict(zip(STAFF, LOSSES, strict=True))


async def test_renamed_claims_are_shown_and_a_push_ends_the_doubt(office):
    directory = await ruled(office)
    directory.claims = dict.fromkeys(STAFF, ("/staff",))
    await directory.round()
    assert {it["detail"] for it in (await office.ask("recheck_list"))["people"]} == {"/staff"}
    office.configure(**ON, staff=("/staff",), groups=(("/staff", "office"),))
    await trio.sleep(GRACE)
    await directory.round()
    assert not await losers(office)
    assert not await directory.warnings()


@pytest.mark.parametrize("risk", ["not_admitted", "lesser_group"])
async def test_a_sign_in_with_the_same_claims_neither_ends_nor_extends_the_grace(office, risk):
    directory = await ruled(office)
    directory.claims = dict.fromkeys(STAFF, LOSSES[risk])
    await directory.round()
    await trio.sleep(GRACE / 2)
    for name in STAFF:
        with refused(risk) if risk == "not_admitted" else nullcontext():
            await directory.sign_in(name, *LOSSES[risk])
    await directory.round()
    assert await risks(office) == dict.fromkeys(STAFF, risk)
    await trio.sleep(GRACE / 2)
    await directory.round()
    assert await losers(office) == {*STAFF}


async def test_a_gain_for_everybody_is_not_held(office):
    directory = await ruled(office)
    for name in STAFF:
        await directory.sign_in(name, "contractor")
    directory.claims = dict.fromkeys(STAFF, ("staff",))
    await directory.round()
    assert not await losers(office)


async def test_a_held_loss_keeps_nobody_an_administrator(office):
    directory = await ruled(office)
    carl = await directory.sign_in("carl", "it", "staff")
    directory.claims = dict.fromkeys(STAFF, ("contractor",))
    with capture_logs() as logged:
        await directory.round()
    assert not await losers(office)
    assert not (await carl("me"))["is_admin"]
    [line] = [each for each in logged if each["event"] == "admin_role_lost"]
    assert (line["name"], line["values"]) == ("Carl", "contractor")


@pytest.mark.parametrize("claims", [(), ("/it",)])
async def test_a_blocked_administrator_is_signed_out_during_the_grace(office, claims):
    directory = await ruled(office)
    carl = await directory.sign_in("carl", "it")
    directory.claims = dict.fromkeys(STAFF, claims)
    await directory.round()
    assert "carl" in await risks(office)
    assert (await devices(office))["carl"]["state"] == "active"
    with refused("signed_out"):
        await carl("add", name="keepsake", public_key=new_key())


async def test_an_administrator_confirms_the_losses_that_were_listed(office):
    directory = await ruled(office)
    staff = await directory.sign_in("anna")
    directory.claims |= {"bob": ("/staff",), "carl": ("contractor",)}
    await directory.round()
    earlier = (await office.ask("recheck_list"))["digest"]
    for action, params in (("rechecks", {}), ("confirm_losses", {"digest": earlier})):
        with refused("not_allowed"):
            await staff(action, **params)
    directory.claims["anna"] = ()
    await directory.round()
    with pytest.raises(Conflict, match="have changed"):
        await office.ask("recheck_confirm", digest=earlier)
    assert not await losers(office)
    first = await office.ask("recheck_list", limit=2)
    rest = await office.ask("recheck_list", cursor=first["cursor"])
    assert (len(first["people"]), len(rest["people"]), first["held"]) == (2, 1, 3)
    assert (await office.ask("recheck_confirm", digest=first["digest"]))["confirmed"] == 3
    assert await losers(office) == {*STAFF}
    assert (await devices(office))["carl"]["state"] == "active"
    await directory.round()
    assert not await directory.warnings()
