"""The provider is asked again: who loses access, who has a grace, and whom status names."""

import re
from functools import partial

import pytest
import trio
from msgspec.structs import replace

from nefia.base.errors import Permission
from nefia.config.tunnel.wg_quick import parse_tunnel_file
from nefia.hub.people.verdict import Tally
from nefia.portal import rechecks
from nefia.portal.settings import OpenIdSettings
from nefia.state.records import SealedSecret
from tests.hub.actions.office import HUB_KEY, ISSUER, WG0, new_key, refused
from tests.hub.actions.restoring import restore, save
from tests.hub.actions.staff import GRACE, INTERVAL, ON, STAFF, devices, kept_out, staffed

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("refusals", "vouched", "is_doubted"),
    [(1, 0, 0), (1, 1, 0), (2, 0, 1), (2, 2, 1), (2, 3, 0), (9, 10, 0), (10, 5000, 1)],
)
@pytest.mark.parametrize("spent", [False, True])
def test_the_verdict(refusals, vouched, is_doubted, spent):
    holds = partial(Tally(vouched, losses=refusals).holds_loss, may_be_spent=spent)
    assert holds(grace_left_ms=1) == bool(is_doubted or spent)
    assert not holds(grace_left_ms=0)


async def test_changes_apply_within_the_interval_and_extend_nothing(office, nursery):
    directory = await staffed(office)
    carl, before = await directory.sign_in("carl", "it", "staff"), await devices(office)
    settings = OpenIdSettings(issuer=ISSUER, client_id="portal", recheck=INTERVAL)
    nursery.start_soon(
        rechecks.run, directory.daemon, settings, directory.refresh, directory.is_down
    )
    await trio.sleep(1)
    directory.claims = {"bob": ("contractor",), "carl": ("staff",)}
    await trio.sleep(INTERVAL / 2)
    assert await kept_out(office) == {"anna"}
    assert (await devices(office))["bob"]["group"] == "contractors"
    assert not (await carl("me"))["is_admin"]
    directory.claims = dict.fromkeys(STAFF, ("staff",))
    await trio.sleep(INTERVAL)
    assert await devices(office) == before
    assert not await directory.warnings()
    assert "sesame" not in repr((save(office), await office.history()))


@pytest.mark.parametrize("fault", ["failed", "lost"])
async def test_an_outage_suspends_nobody(office, fault):
    directory = await staffed(office)
    directory.fault = fault
    for _ in range(2):
        await trio.sleep(GRACE)
        await directory.round()
    assert not await kept_out(office)
    assert re.search("Bob.*it is down", (await directory.warnings())["failed"])
    directory.fault, directory.claims["bob"] = "", ()
    await directory.round()
    assert await kept_out(office) == ({"bob"} if fault == "failed" else set())
    assert [*await directory.warnings()] == ([] if fault == "failed" else ["grace"])


@pytest.mark.release
async def test_many_refusals_have_a_grace_that_no_failover_extends(three):
    directory = await staffed(three)
    directory.fault = "refused"
    await directory.round()
    end = trio.current_time() + GRACE
    assert not await kept_out(three)
    await trio.sleep(GRACE / 2)
    await three.fail_over()
    await directory.round()
    assert "Carl" in (await directory.warnings()).get("grace", "")
    await trio.sleep_until(end + 3)  # Cluster time pauses during an election.
    await directory.round()
    assert await kept_out(three) == {*STAFF}
    directory.fault = ""
    await directory.round()
    assert not await kept_out(three)


@pytest.mark.parametrize(
    ("staff", "emptied", "at_once", "in_the_end"),
    [("staff", ["bob"], ["bob"], ["bob"]), ("staff", STAFF, [], STAFF), ("*", STAFF, [], [])],
)
async def test_answers_without_claims_count_as_refusals(
    office, staff, emptied, at_once, in_the_end
):
    async def without_claims(question):
        answer = await refresh(question)
        return replace(answer, claims=()) if question.subject in emptied else answer

    directory = await staffed(office)
    office.configure(**ON, staff=(staff,))
    refresh, directory.refresh = directory.refresh, without_claims
    await directory.round()
    assert await kept_out(office) == {*at_once}
    await trio.sleep(GRACE + 1)
    await directory.round()
    assert await kept_out(office) == {*in_the_end}
    directory.refresh = refresh
    await directory.round()
    assert not await kept_out(office)


async def test_a_directory_that_fails_late_in_a_round_suspends_nobody(office):
    async def fail() -> None:
        directory.fault = "refused"

    directory = await staffed(office)
    directory.meanwhile["bob"] = fail
    await directory.round()
    assert not await kept_out(office)


async def test_a_directory_that_returns_early_in_a_round_suspends_nobody(office):
    async def recover() -> None:
        directory.fault = ""

    directory = await staffed(office)
    directory.fault, directory.meanwhile["anna"] = "refused", recover
    await directory.round()
    assert not await kept_out(office)
    assert not await directory.warnings()


async def test_earlier_leavers_give_the_next_no_grace(office):
    directory = await staffed(office)
    for leaver in STAFF:
        del directory.claims[leaver]
        await directory.round()
        assert leaver in await kept_out(office)


@pytest.mark.release
async def test_a_token_that_a_failover_lost_has_a_grace(three):
    directory = await staffed(three)
    del directory.claims["carl"]
    await directory.lose_answer("bob")
    await three.fail_over()
    await directory.round()
    assert await kept_out(three) == {"carl"}
    assert "Bob" in (await directory.warnings())["grace"]
    await trio.sleep(GRACE)
    await directory.round()
    assert await kept_out(three) == {"bob", "carl"}
    await directory.sign_in("bob")
    await directory.round()
    assert await kept_out(three) == {"carl"}


async def test_a_token_that_does_not_rotate_costs_no_entry_and_is_never_lost(office):
    directory = await staffed(office)
    directory.rotates = False
    await directory.round()
    index = (await office.ask("status"))["last_index"]
    await directory.round()
    assert (await office.ask("status"))["last_index"] == index
    del directory.claims["bob"]
    await directory.lose_answer("bob")
    await directory.round()
    assert await kept_out(office) == {"bob"}


@pytest.mark.parametrize("during", ["anna", "bob"])
async def test_a_sign_in_outdates_an_earlier_refusal(office, during):
    async def at_the_second_question() -> None:
        directory.meanwhile[during] = partial(directory.sign_in, "anna")

    directory = await staffed(office)
    del directory.claims["anna"]
    directory.meanwhile["carl"] = at_the_second_question
    await directory.round()
    assert not await kept_out(office)


async def test_a_repeated_answer_is_not_taken_for_the_next_person(office):
    ask = partial((await staffed(office)).ask, issuer=ISSUER)
    answer = {
        "number": (await ask())["question"]["number"],
        "outcome": "vouched",
        "claims": ["contractor"],
    }
    for _ in range(2):
        await ask(answer=answer)
    groups = [each["group"] for _, each in sorted((await devices(office)).items())]
    assert groups == ["contractors", "office", "office"]


async def test_an_unusable_answer_holds_nobody_up_and_keeps_its_token(office):
    directory = await staffed(office)
    directory.claims = {"anna": ("staff",) * 1001, "carl": ("staff",)}
    await directory.round()
    assert await kept_out(office) == {"bob"}
    assert "Anna" in (await directory.warnings())["failed"]
    directory.claims["anna"] = ("staff",)
    await directory.round()
    assert not await directory.warnings()


async def test_a_sign_in_without_a_token_drops_only_a_refused_one(office):
    directory = await staffed(office)
    await office.sign_in("anna")
    del directory.claims["anna"]
    await directory.round()
    assert await kept_out(office) == {"anna"}
    await office.sign_in("anna")
    await directory.round()
    assert not await kept_out(office)
    assert "Anna" in (await directory.warnings())["no_token"]
    await office.ask("person_suspend", who="Anna")
    assert not await directory.warnings()


@pytest.mark.parametrize("change", ["client", "key", "setting"])
async def test_people_without_a_usable_token_stay_and_are_named(office, change):
    directory = await staffed(office)
    if change == "key":
        office.files["wg0"] = parse_tunnel_file(WG0.replace(HUB_KEY, new_key()))
    elif change == "setting":
        office.configure()
        await directory.round()
        assert not office.tunnels.of(SealedSecret).records
    office.configure(**ON, client_id="other" if change == "client" else "portal")
    await directory.round()
    assert (directory.answers, await kept_out(office)) == ([], set())
    await directory.sign_in("anna")
    warning = (await directory.warnings())["no_token"]
    assert [name in warning for name in ("Anna", "Bob", "Carl")] == [False, True, True]


async def test_no_token_goes_to_the_admin_socket_or_another_issuer(office):
    directory = await staffed(office)
    with pytest.raises(Permission, match="only the portal's socket"):
        await office.ask("portal_recheck", issuer=ISSUER)
    with refused("not_allowed"):
        await directory.ask(issuer="https://other.example.com")


@pytest.mark.parametrize("within_round", [False, True])
async def test_a_former_issuers_people_are_named_and_their_tokens_kept_back(office, within_round):
    directory = await staffed(office)
    if within_round:
        await directory.lose_answer("anna")
    office.configure(**ON, issuer="https://other.example.com")
    assert not (await directory.ask(issuer="https://other.example.com"))["question"]
    assert "Bob" in (await directory.warnings()).get("no_token", "")


async def test_only_those_with_access_have_a_token(office):
    directory = await staffed(office)
    await office.ask("person_remove", who="Anna")
    await directory.round()
    with refused("not_admitted"):
        await directory.sign_in("eve", "stranger")
    assert len(office.tunnels.of(SealedSecret).records) == 2


async def test_a_restore_brings_back_no_spent_token(office):
    directory, saved = await staffed(office), save(office)
    await directory.round()
    await restore(office, saved)
    await directory.round()
    assert directory.answers == [(name, "vouched") for name in STAFF]


async def test_status_warns_while_nobody_asks(office):
    directory = await staffed(office)
    await trio.sleep(INTERVAL + 2)
    assert [*await directory.warnings()] == ["overdue"]
    await directory.round()
    assert not await directory.warnings()
