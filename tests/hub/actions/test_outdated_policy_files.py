"""Yesterday's policy file must not reopen payroll. A file in git needs no flag."""

from itertools import count

import pytest
from attrs import evolve

from nefia.base.errors import Conflict
from tests.hub.actions.office import store_as_0_9
from tests.hub.actions.payroll_policy import POLICY
from tests.hub.actions.restoring import without_kernel  # noqa: F401

pytestmark = pytest.mark.slow

MOVED = POLICY | {"names": POLICY["names"] | {"payroll": ["10.99.0.21/32"]}}
MOVED_AGAIN = POLICY | {"names": POLICY["names"] | {"payroll": ["10.99.0.22/32"]}}
WIDER = POLICY | {"names": POLICY["names"] | {"payroll": ["10.99.0.20/32", "10.99.0.21/32"]}}
LAB = {"group": "staff", "to": "10.5.0.0/24"}
_file_ids = count()


def with_rule(policy, rule):
    return policy | {"rules": [*policy["rules"], rule]}


async def export(office):
    shown = await office.tunnel("access")
    file_id = f"file {next(_file_ids)}"
    return {"policy": shown["policy"], "based_on": shown["version"], "file_id": file_id}


async def move_payroll(office):
    await office.tunnel("access_name", name="payroll", networks=["10.99.0.21"])


async def payroll_of(office):
    return (await office.tunnel("access"))["policy"]["names"]["payroll"]


@pytest.mark.parametrize("dry_run", [False, True])
async def test_yesterdays_file_does_not_undo_a_command(office, dry_run):
    await office.tunnel("access_apply", policy=POLICY)
    await move_payroll(office)

    with pytest.raises(Conflict, match=r"payroll .*10\.99\.0\.21") as raised:
        await office.tunnel("access_apply", policy=POLICY, dry_run=dry_run)

    assert "--overwrite" in raised.value.hint
    assert await payroll_of(office) == ["10.99.0.21/32"]


async def test_an_export_does_not_revive_a_rule_on_a_hub_that_has_applied_no_file(office):
    await office.tunnel("access_allow", group="staff", to=["10.99.0.0/24"], default="none")
    await office.tunnel("access_allow", group="guests", to=["10.5.0.0/24"])
    stale = await export(office)
    await office.tunnel("access_revoke", group="guests", to=["10.5.0.0/24"])

    with pytest.raises(Conflict, match="changed since this file was exported"):
        await office.tunnel("access_apply", **stale)


async def test_it_does_if_it_is_told_to_overwrite(office):
    await office.tunnel("access_apply", policy=POLICY)
    await move_payroll(office)
    await office.tunnel("access_apply", policy=POLICY, overwrite=True)
    assert await payroll_of(office) == ["10.99.0.20/32"]


async def test_one_export_does_not_undo_another_of_the_same_policy(office):
    await office.tunnel("access_apply", policy=POLICY)
    anns = await export(office)
    bobs = await export(office)
    await office.tunnel("access_apply", **bobs | {"policy": MOVED})

    with pytest.raises(Conflict, match="another file has been applied"):
        await office.tunnel("access_apply", **anns | {"policy": with_rule(POLICY, LAB)})
    with pytest.raises(Conflict, match="another file has been applied"):
        await office.tunnel("access_apply", policy=POLICY)


@pytest.mark.release
@pytest.mark.parametrize("is_exported", [False, True])
async def test_a_file_in_git_needs_no_flag(three, is_exported):
    await three.tunnel("access_apply", policy=POLICY)
    file = await export(three) if is_exported else {}
    for commit in (MOVED, with_rule(MOVED, LAB), MOVED, with_rule(MOVED, LAB), MOVED_AGAIN):
        assert (await three.tunnel("access_apply", **file | {"policy": commit}))["changed"]
        await three.fail_over()


async def test_an_older_copy_of_a_file_is_refused_and_a_revert_is_not(office):
    await office.tunnel("access_apply", policy=POLICY)
    file = await export(office)
    await office.tunnel("access_apply", **file | {"policy": with_rule(POLICY, LAB)}, saved_at=200)

    with pytest.raises(Conflict, match="older than the one that was applied last"):
        await office.tunnel("access_apply", **file, saved_at=100)
    assert (await office.tunnel("access_apply", **file, saved_at=300))["changed"]


@pytest.mark.landing(first=1)
@pytest.mark.parametrize("today", [MOVED, WIDER])
@pytest.mark.parametrize("is_exported", [False, True])
async def test_an_edited_old_copy_does_not_reopen_a_guarded_address(three, today, is_exported):
    await three.tunnel("access_apply", policy=POLICY)
    file = await export(three) if is_exported else {}
    await three.tunnel("access_apply", **file | {"policy": today}, saved_at=100)
    await three.tunnel("access_apply", **file | {"policy": with_rule(today, LAB)}, saved_at=200)
    await three.fail_over()
    edited = file | {"policy": with_rule(POLICY, LAB)}

    with pytest.raises(Conflict, match=r"reopen 10\.99\.0\.21 .*, which an earlier") as raised:
        await three.tunnel("access_apply", **edited, saved_at=300)

    based_on = raised.value.hint.split('"')[1]
    assert (await three.tunnel("access_apply", **edited | {"based_on": based_on}))["changed"]


async def test_an_old_copy_does_not_undo_a_command_that_the_file_has_taken_over(office):
    await office.tunnel("access_apply", policy=POLICY)
    await move_payroll(office)
    await office.tunnel("access_apply", policy=MOVED)

    with pytest.raises(Conflict, match="may be an old copy"):
        await office.tunnel("access_apply", policy=with_rule(POLICY, LAB))
    await office.tunnel("access_apply", policy=POLICY, overwrite=True)


async def test_a_file_gives_a_guarded_address_to_a_new_group_without_a_flag(office):
    for commit in (POLICY, WIDER, with_rule(WIDER, {"group": "audit", "to": "payroll"})):
        assert (await office.tunnel("access_apply", policy=commit))["changed"]


async def test_a_nightly_checkout_does_not_outdate_the_afternoons_edit(office):
    await office.tunnel("access_apply", policy=POLICY, saved_at=100)
    await office.tunnel("access_apply", policy=POLICY, saved_at=300)
    assert (await office.tunnel("access_apply", policy=MOVED, saved_at=200))["changed"]


async def test_a_file_that_has_taken_a_command_over_needs_no_flag(office):
    await office.tunnel("access_apply", policy=POLICY)
    await office.tunnel("access_allow", group="staff", to=[LAB["to"]])
    edited = with_rule(MOVED, LAB | {"comment": "The lab"})
    assert (await office.tunnel("access_apply", policy=edited))["changed"]


async def test_a_fresh_export_may_undo_anything(office):
    await office.tunnel("access_apply", policy=POLICY)
    await move_payroll(office)
    await office.tunnel("access_apply", **await export(office) | {"policy": POLICY})
    assert await payroll_of(office) == ["10.99.0.20/32"]


async def test_a_rule_that_the_portal_has_removed_does_not_come_back(office):
    office.portal = evolve(office.portal, edit_access=True)
    await office.tunnel("access_apply", policy=with_rule(POLICY, LAB))
    admin = await office.admin()
    preview = await admin("change_access", edit={"remove": [LAB]})
    await admin("change_access", edit={"remove": [LAB]}, confirmed=preview["digest"])

    with pytest.raises(Conflict, match=r"was removed since: staff may reach 10\.5\.0"):
        await office.tunnel("access_apply", policy=with_rule(POLICY, LAB))


async def test_after_an_upgrade_the_file_goes_on_but_undoes_no_earlier_move(office):
    with pytest.MonkeyPatch.context() as patch:
        store_as_0_9(patch)
        await office.tunnel("access_apply", policy=POLICY)
        await move_payroll(office)
    await office.tunnel("access_allow", group="staff", to=[LAB["to"]])

    with pytest.raises(Conflict, match="move the guarded name payroll"):
        await office.tunnel("access_apply", policy=with_rule(POLICY, LAB))
    await office.tunnel("access_apply", policy=with_rule(MOVED, LAB) | {"default": "group:staff"})
