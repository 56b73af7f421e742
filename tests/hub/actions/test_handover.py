"""A leaver's laptop goes to an intern, and people change teams. Payroll never opens unannounced."""

import pytest

from nefia.admin.actions.context import Context
from nefia.api.hub import access_answers
from nefia.api.hub.access import Rule, described
from nefia.base.errors import Conflict, Overloaded
from nefia.hub.actions import regrouping
from nefia.hub.actions.regrouping import Move, effects_of
from nefia.hub.hubs import Hubs
from nefia.hub.link.hook_overrides import HookOverrides
from nefia.hub.peers.admission import admit
from nefia.hub.peers.lost_keys import is_ended_key
from nefia.hub.peers.reach import Reach
from tests.hub.actions.office import ISSUER, Visitor, leader_of, new_key, refused, secret_in
from tests.hub.actions.payroll_policy import POLICY
from tests.hub.actions.restoring import access, without_kernel  # noqa: F401

pytestmark = pytest.mark.slow

PAYROLL = "10.99.0.20 (payroll) on 443/tcp"


async def with_laptop(office, group="finance", **settings) -> str:
    """Return the key of Lea's laptop. She has its group, and Ivy has none."""
    await office.tunnel("access_apply", policy=POLICY)
    await office.tunnel(
        "add", name="laptop", public_key=(key := new_key()), group=group, **settings
    )
    for name in ("Lea", "Ivy"):
        await office.ask("person_add", name=name)
    await give(office, "Lea", keep_key=True)
    return key


async def give(office, who, **options):
    return await office.ask("person_assign", service="wg0", name="laptop", who=who, **options)


def opened(answer) -> list[tuple[str, str]]:
    regroupings = answer.get("regroupings", ())
    return [(each["whom"], it["what"]["text"]) for each in regroupings for it in each["guarded"]]


async def openings(office) -> list[str]:
    events = (await office.ask("history", limit=1000))["events"]
    return [each["detail"] for each in events if each["code"] == "access_opened"]


async def test_a_machine_that_brings_its_group_to_a_guest_says_so(office):
    await with_laptop(office)
    await office.tunnel("add", name="pc", public_key=(key := new_key()), group="finance")

    given = await office.ask("person_assign", service="wg0", name="pc", who="Ivy", keep_key=True)

    assert access(office)[key][0] == {"10.99.0.0/24", "10.99.0.20/32"}
    assert given["handover"] == {
        "former_person": None,
        "is_former_active": False,
        "keeps_key": True,
        "own_group": None,
        "is_device_inactive": False,
        "may_be_in_use": True,
    }
    assert "10.99.0.20/32" in [rule["to"] for rule in given["may_reach"]]
    assert opened(given) == [("pc of Ivy", PAYROLL)]
    assert (await openings(office))[-1].endswith(f"opens {PAYROLL} to pc of Ivy, in finance")


async def test_group_and_key_end_in_the_commit_that_gives_the_device_away(office):
    key = await with_laptop(office, preshared_key=new_key())
    await office.ask("person_suspend", who="Lea")
    before = await office.peer("laptop")
    told = await openings(office)
    machine = office.cluster.up["n1"].machine
    seen = set()
    apply = type(machine).apply

    def watching(self, *entry, **more):
        result = apply(self, *entry, **more)
        seen.add(key in access(office))
        return result

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(type(machine), "apply", watching)
        given = await give(office, "")

    assert seen == {False}
    peer = given["peer"]
    assert is_ended_key(peer["public_key"])
    assert peer["group"] == "(lost)"
    assert peer["allowed_ips"] == before["allowed_ips"]
    assert peer["has_preshared_key"]
    assert await openings(office) == told
    assert (await office.ask("person_show", who="Lea"))["admitted"] == []
    with pytest.raises(Conflict, match="removed for good"):
        await office.tunnel("add", name="again", public_key=key)

    link = Visitor(office, secret_in(await office.tunnel("reissue", name="laptop")))
    assert "PresharedKey" in (await link.use(new := new_key()))["config"]
    assert access(office)[new][0] == set()


async def test_a_kept_key_can_be_ended_later(office):
    key = await with_laptop(office)

    ended = await give(office, "Lea", end_key=True)

    assert ended["changed"]
    assert not opened(ended)
    assert key not in access(office)


async def test_a_retry_ends_no_second_key(office):
    await with_laptop(office, "staff")
    first = await give(office, "Ivy", end_key=True, request_id="once")
    await office.tunnel("rotate", name="laptop", public_key=(key := new_key()))

    again = await give(office, "Ivy", end_key=True, request_id="once")

    assert first["changed"]
    assert again["handover"] == first["handover"]
    assert key in access(office)


async def test_a_refused_handover_ends_nothing(office):
    key = await with_laptop(office)
    await office.ask("person_set", who="Ivy", device_limit=0)
    for dry_run in (True, False):
        with refused("no_room"):
            await give(office, "Ivy", drop_group=True, end_key=True, dry_run=dry_run)
    assert (await office.peer(key))["group"] == "finance"


ON_PC = {"service": "wg0", "name": "pc"}
ROW = {"device": "laptop", "person": "Fay", "end_key": True}


@pytest.mark.landing(first=3)
@pytest.mark.parametrize(
    ("action", "params"),
    [
        ("person_set", {"who": "Lea", "group": "finance"}),
        ("person_set", {"who": "Ivy", "group": "finance"}),
        ("tunnel_set", {**ON_PC, "group": "finance"}),
        ("tunnel_set", {**ON_PC, "owner": "Fay", "keep_key": True}),
        ("person_assign", {**ON_PC, "who": "Fay", "keep_key": True}),
        ("person_assign_many", {"service": "wg0", "assignments": [ROW]}),
    ],
)
async def test_a_dry_run_names_what_the_change_then_opens(office, action, params):
    await with_laptop(office, "staff")
    await office.tunnel("add", name="pc", public_key=new_key())
    await office.ask("person_add", name="Fay")
    await office.ask("person_set", who="Fay", group="finance")
    told = len(await openings(office))
    before = office.tunnels.digest()

    preview = await office.ask(action, **params, dry_run=True)
    assert office.tunnels.digest() == before
    assert len(await openings(office)) == told
    done = await office.ask(action, **params)

    assert [what for _, what in opened(preview)] == [PAYROLL]
    assert done["regroupings"] == preview["regroupings"]
    assert [PAYROLL in each for each in (await openings(office))[told:]] == [True]


async def test_a_loss_and_an_unguarded_gain_are_answered_but_not_recorded(office):
    await with_laptop(office, "interns")
    told = await openings(office)

    [gain] = (await office.ask("person_set", who="Lea", group="staff"))["regroupings"]
    [loss] = (await office.ask("person_set", who="Lea", group="Staff"))["regroupings"]

    office_network = "10.99.0.0/24 (office) except 10.99.0.20 (payroll)"
    assert [(it["change"], it["what"]["text"]) for it in gain["differences"]] == [
        ("gains", office_network)
    ]
    assert [it["change"] for it in loss["differences"]] == ["loses"]
    assert loss["similar_group"] == "staff"
    assert await openings(office) == told


async def test_two_identities_that_become_one_share_a_group_and_that_is_announced(office):
    await office.tunnel("access_apply", policy=POLICY)
    await (await office.sign_in("bob")).add_device("phone")
    await office.sign_in("robert")
    await office.ask("person_set", who="robert", group="finance")
    move = {"issuer": ISSUER, "subject": "bob", "new_issuer": ISSUER, "new_subject": "robert"}

    preview = await office.ask("person_move", **move, dry_run=True)
    done = await office.ask("person_move", **move)

    assert [what for _, what in opened(done)] == [PAYROLL]
    assert opened(preview) == opened(done)


async def test_an_import_has_one_event_that_names_all_who_gain(office):
    names = {f"server-{n}": [f"10.99.1.{n}"] for n in range(40)}
    rules = [{"group": "finance", "to": "10.99.1.0/24"}]
    only = [{"groups": ["finance"], "to": each} for each in names]
    policy = {"default": "none", "names": names, "rules": rules, "only": only}
    await office.tunnel("access_apply", policy=policy)
    peers = [
        {"name": f"{'pc' * 18}{n}", "public_key": new_key(), "group": "finance"} for n in range(20)
    ]
    for number, peer in enumerate(peers):
        peer["allowed_ips"] = [f"10.77.0.{number + 5}"]

    assert opened(await office.tunnel("import", peers=peers))

    [event] = await openings(office)
    assert event.endswith("and more")
    assert "server-29" in event
    assert all(each["name"] in event for each in peers)


async def test_may_reach_has_the_policys_names(office):
    await with_laptop(office)
    rules = [Rule(**each) for each in (await office.tunnel("show", name="laptop"))["may_reach"]]
    assert described(rules) == "payroll (443/tcp), office except payroll"
    assert described(rules[::-1]) == "office except payroll; payroll (443/tcp)"


async def test_an_outdated_file_can_be_kept_from_moving_a_guarded_name(office):
    await with_laptop(office)
    await office.tunnel("access_name", name="payroll", networks=["10.99.0.21"])
    wider = POLICY | {"names": {"office": ["10.99.0.0/23"], "payroll": ["10.99.0.21", "fd01::21"]}}

    with pytest.raises(Conflict, match=r"guarded name payroll from \S+21 to \S+20"):
        await office.tunnel("access_apply", policy=POLICY, keep_guarded_names=True)
    with pytest.raises(Conflict, match="delete the guarded name payroll"):
        await office.tunnel("access_apply", policy={"default": "none"}, keep_guarded_names=True)
    flags = {"keep_guarded_names": True, "overwrite": True}
    assert (await office.tunnel("access_apply", policy=wider, **flags))["changed"]

    await office.tunnel("access_apply", policy=POLICY, overwrite=True)
    assert "10.99.0.21 (until now payroll) to the group staff" in (await openings(office))[-1]


async def test_the_first_policy_is_described_by_what_it_has_written(office, monkeypatch):
    own = {"10.77.0.1", "10.99.0.2", "127.0.0.1", "fe80::1"}
    monkeypatch.setattr(Reach, "hub_addresses", own)
    with_dns = [*POLICY["rules"], {"group": "staff", "to": "hub", "ports": "53/udp"}]

    effect = (await office.tunnel("access_apply", policy=POLICY | {"rules": with_dns}))["effect"]

    assert {it["what"]["text"] for it in effect["differences"] if it["group"] == "staff"} == {
        "10.99.0.20 (payroll)",
        "any except hub, 10.99.0.0/24 (office)",
        "hub except 10.99.0.0/24 (office) on all ports but 53/udp",
    }


@pytest.mark.parametrize(
    ("action", "params"),
    [
        ("person_set", {"who": "Lea", "group": "finance"}),
        ("tunnel_set", {"service": "wg0", "name": "laptop", "group": "finance"}),
    ],
)
async def test_a_retry_tells_the_gain_of_its_first_attempt(office, action, params):
    await with_laptop(office, "")
    await office.ask(action, **params, request_id="once")

    again = await office.ask(action, **params, request_id="once")

    assert opened(again) == [("laptop of Lea", PAYROLL)]
    assert "laptop of Lea" in (await openings(office))[-1]


async def test_an_overloaded_leader_still_announces_a_gain(office, monkeypatch):
    async def too_slow(*_):
        raise Overloaded("looking up the peers took too long")

    await with_laptop(office, "staff")
    monkeypatch.setattr(regrouping, "survey_of", too_slow)

    assert opened(await office.ask("person_set", who="Lea", group="finance"))
    assert "laptop of Lea" in (await openings(office))[-1]


async def test_a_leader_that_cannot_look_up_the_peers_says_that_it_does_not_know(
    office, monkeypatch
):
    async def too_slow(*_):
        raise Overloaded("looking up the peers took too long")

    await with_laptop(office, "finance")
    monkeypatch.setattr(regrouping, "survey_of", too_slow)

    moved = await office.ask("person_set", who="Lea", group="staff")
    added = await office.tunnel("add", name="phone", public_key=new_key(), group="staff")

    for answer in (moved, added):
        [effect] = answer["regroupings"]
        assert effect["why_incomplete"] == "looking up the peers took too long"
    assert "possibly addresses that nefia could not check to phone" in (await openings(office))[-1]


async def test_status_does_not_warn_of_a_spare_without_group_and_key(office):
    await with_laptop(office)
    await give(office, "", drop_group=True, end_key=True)
    registry = office.tunnels_of(leader_of(office))["wg0"].store.registry()

    admitted = admit("wg0", office.files["wg0"], registry, {}, HookOverrides())

    assert admitted.review.lost == ()


@pytest.mark.parametrize(("limit", "has_more_guarded"), [(1, True), (2, False)])
async def test_an_answer_says_that_it_leaves_out_some_pairs_of_groups(
    office, monkeypatch, limit, has_more_guarded
):
    monkeypatch.setattr(access_answers, "MAX_REGROUPINGS", limit)
    await office.tunnel("access_apply", policy=POLICY)
    moves = [
        Move("wg0", "pc", "", "staff"),
        Move("wg0", "mac", "staff", "finance"),
        Move("wg0", "laptop", "", "finance"),
    ]

    *others, last = await effects_of(Hubs(Context(leader_of(office))), moves)

    assert [each.whom for each in (*others, last)] == ["mac", "laptop"][:limit]
    assert not any(each.has_more_differences for each in others)
    assert last.has_more_differences
    assert last.has_more_guarded == has_more_guarded


async def test_an_answer_has_only_the_first_30_guarded_gains(office):
    guarded = [f"10.99.0.{2 * number}" for number in range(31)]
    rules = [{"group": "it", "to": "10.99.0.0/24"}]
    expectations = [{"group": "staff", "to": each, "reaches": False} for each in guarded]
    policy = {"default": "none", "rules": rules, "expectations": expectations}
    await office.tunnel("access_apply", policy=policy)

    [found] = await effects_of(Hubs(Context(leader_of(office))), [Move("wg0", "pc", "staff", "it")])

    assert len(found.guarded) == 30
    assert found.has_more_guarded
