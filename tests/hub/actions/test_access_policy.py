"""Names, exceptions, included groups and expectations, through the admin API."""

from unittest.mock import AsyncMock

import pytest

from nefia.base.errors import Conflict, InvalidArgument, NefiaError, NotFound, TooLarge
from nefia.config.tunnel.wg_quick import parse_tunnel_file
from nefia.hub.actions.rule_admin import RuleAdmin
from tests.hub.actions.office import MEMBER_PORT, WG0, Office, new_key
from tests.hub.actions.payroll_policy import POLICY

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def _without_nftables(monkeypatch):
    monkeypatch.setattr(RuleAdmin, "_require_ready", AsyncMock())


def told(result: dict) -> list[str]:
    differences = result["effect"]["differences"]
    return [f"{each['group']} {each['change']} {each['what']['text']}" for each in differences]


async def stored(office: Office) -> dict:
    return (await office.tunnel("access"))["policy"]


async def test_commands_keep_staff_from_payroll_and_let_finance_in(office):
    for name, networks in POLICY["names"].items():
        named = await office.tunnel("access_name", name=name, networks=networks)
        assert named["access"]["default"] is None, "a name restricts nobody"
    await office.tunnel("access_allow", group="staff", to=["office", "10.0.0.0/8"])
    result = await office.tunnel("access_allow", group="staff", to=["office"], excluded=["payroll"])
    assert told(result) == ["staff loses 10.99.0.20 (payroll)"]
    assert result["effect"]["warnings"] == []
    await office.tunnel("access_revoke", group="staff", to=["10.0.0.0/8"])
    result = await office.tunnel("access_include", group="finance", included=["staff"])
    assert told(result) == ["finance gains 10.99.0.0/24 (office) except 10.99.0.20 (payroll)"]
    result = await office.tunnel("access_allow", group="finance", to=["payroll"], ports=["443/tcp"])
    assert result["effect"]["warnings"] == []
    assert await stored(office) | {"expectations": POLICY["expectations"]} == POLICY

    assert not (await office.tunnel("access_allow", group="staff", to=["office"]))["changed"]
    asked = {"group": "staff", "to": ["any"], "dry_run": True}
    assert not any("payroll" in it for it in told(await office.tunnel("access_allow", **asked)))
    wide = await office.tunnel("access_allow", **asked, reset_exceptions=True)
    assert told(wide)[-2:] == [
        "staff gains 10.99.0.20 (payroll)",
        "staff gains any except 10.99.0.0/24 (office)",
    ]
    moved = await office.tunnel("access_name", name="payroll", networks=["10.99.0.21"])
    assert "finance loses 10.99.0.21 (payroll) on all ports but 443/tcp" in told(moved)
    assert "staff gains 10.99.0.20 (until now payroll)" in told(moved)
    more = await office.tunnel("access_allow", group="staff", to=["office"], excluded=["10.99.0.5"])
    assert told(more) == ["finance loses 10.99.0.5", "staff loses 10.99.0.5"]
    await office.tunnel("access_revoke", group="finance")
    found = await office.tunnel("access_who", to="office")
    assert [each["members"]["group"] for each in found["groups"]] == ["staff"]


async def test_only_the_first_real_apply_changes_anything(office):
    preview = await office.tunnel("access_apply", policy=POLICY, dry_run=True)
    assert not preview["changed"]
    assert await stored(office) == {"default": "unrestricted"}
    first = await office.tunnel("access_apply", policy=POLICY, request_id="first")
    assert first["changed"]
    assert first["effect"] == preview["effect"]
    events = await office.history()
    assert not (await office.tunnel("access_apply", policy=POLICY))["changed"]
    assert await office.history() == events

    await office.tunnel("access_uninclude", group="finance", included=["staff"])
    await office.tunnel("access_apply", policy=POLICY, request_id="first")
    assert "includes" not in await stored(office), "a late retry undoes nothing"
    with pytest.raises(NefiaError, match="request"):
        await office.tunnel("access_off", request_id="first")


async def test_a_refused_change_changes_nothing(office):
    await office.tunnel("access_apply", policy=POLICY)
    many = [f"10.{number}.0.0/16" for number in range(200)]
    for command, asked, error, cause in (
        ("off", {}, Conflict, "staff must not reach payroll"),
        (
            "allow",
            {"group": "staff", "to": ["office"], "reset_exceptions": True},
            Conflict,
            "staff must not reach payroll",
        ),
        ("revoke", {"group": "finance"}, Conflict, "finance must reach payroll"),
        ("include", {"group": "staff", "included": ["finance"]}, InvalidArgument, "each other"),
        ("include", {"group": "a", "included": ["a"]}, InvalidArgument, "itself"),
        ("uninclude", {"group": "staff", "included": ["a"]}, NotFound, "does not include"),
        ("allow", {"group": "a", "to": ["any"], "excluded": ["pay"]}, InvalidArgument, "defined"),
        ("unname", {"name": "payroll"}, Conflict, "in use"),
        ("name", {"name": "hub", "networks": ["::1"]}, InvalidArgument, "cannot be a name"),
        ("name", {"name": "office", "networks": many}, TooLarge, "finance would have more than"),
    ):
        with pytest.raises(error, match=cause):
            await office.tunnel(f"access_{command}", **asked)
    assert await stored(office) == POLICY


async def test_an_expectation_that_a_device_has_broken_blocks_no_other_change(office):
    policy = {
        "default": "none",
        "rules": [{"group": "staff", "to": "group:servers", "ports": "22/tcp"}],
        "expectations": [{"group": "staff", "to": "10.77.0.9", "reaches": False}],
    }
    await office.tunnel("access_apply", policy=policy)
    server = {"public_key": new_key(), "allowed_ips": ["10.77.0.9/32"], "group": "servers"}
    await office.tunnel("add", name="server", **server)
    result = await office.tunnel("access_allow", group="staff", to=["hub"])
    assert "no longer holds" in result["effect"]["warnings"][0]
    with pytest.raises(Conflict):
        await office.tunnel("access_allow", group="staff", to=["peers"])


async def test_who_lists_the_active_devices_page_by_page(office):
    await office.tunnel("access_apply", policy=POLICY | {"default": "group:finance"})
    for name in ("Fred", "Leaver"):
        await (await office.invite(name, group="finance")).use()
    await office.ask("person_suspend", who="Leaver")
    first = await office.tunnel("access_who", to="payroll", limit=2)
    fred, branch = first["devices"]
    assert fred["person_name"] == "Fred"
    assert branch["allowed_ips"] == ["10.77.0.3/32", "192.168.7.0/24"]
    assert first["kept_out"] == ["staff"]
    assert first["groups"][0]["members"]["inactive_devices"] == 1
    [way] = first["groups"][-1]["ways"]
    assert way["text"] == "finance may reach payroll on 443/tcp, and the default is group:finance"
    assert way["only"]["text"] == "10.99.0.20 (payroll) on 443/tcp"
    last = await office.tunnel("access_who", to="payroll", cursor=first["cursor"])
    assert [each["name"] for each in last["devices"]] == ["printer"]
    assert last["cursor"] is None


async def test_a_route_that_no_rule_opens_is_named(office):
    await office.tunnel("defaults", client={"routes": ["10.99.0.0/24", "10.98.0.0/24"]})
    own = {"routes": ["10.99.0.20/32"]}
    await office.tunnel("add", name="pc", public_key=new_key(), group="staff", client=own)
    warnings = (await office.tunnel("access_apply", policy=POLICY))["effect"]["warnings"]
    assert warnings == [
        "The devices' files have a route to 10.98.0.0/24, which no rule opens.",
        "No rule opens 10.99.0.20/32 to the group staff, but it is a route of pc.",
    ]
    assert (await office.tunnel("name_server_check", device="pc"))["routes"] == warnings


async def test_an_expectation_also_holds_once_a_standby_is_the_hub(office):
    standby, _ = MEMBER_PORT
    for forbidden, opened in ((standby, "hub"), ("hub", standby)):
        expected = {"group": "guests", "to": forbidden, "reaches": False}
        await office.tunnel("access_apply", policy={"default": "none", "expectations": [expected]})
        with pytest.raises(Conflict, match="once another machine is the hub"):
            await office.tunnel("access_allow", group="guests", to=[opened])


async def test_many_gains_hide_no_loss(office):
    await office.tunnel("access_allow", group="staff", to=["hub"])
    rules = [{"group": "guests", "to": f"10.2.{number}.1"} for number in range(200)]
    policy = {"default": "none", "rules": rules}
    result = await office.tunnel("access_apply", policy=policy, overwrite=True)
    assert told(result)[-1] == "staff loses hub"
    assert result["effect"]["more_differences"] == 1


ONLY_FINANCE = POLICY | {"expectations": [], "only": [{"groups": ["finance"], "to": "payroll"}]}


async def test_a_new_group_is_told_of_what_others_are_kept_from(office):
    await office.tunnel("access_apply", policy=POLICY | {"expectations": []})
    asked = {"group": "interns", "to": ["office"], "dry_run": True}
    [gain] = (await office.tunnel("access_allow", **asked))["effect"]["guarded"]
    assert gain["group"] == "interns"
    assert gain["what"]["text"] == "10.99.0.20 (payroll)"
    assert gain["guard"] == "a rule of staff leaves out payroll"
    narrower = await office.tunnel("access_allow", excluded=["payroll"], **asked)
    assert narrower["effect"]["guarded"] == []


async def test_an_old_policy_announces_the_moved_server_that_it_opens(office):
    old = POLICY | {"expectations": []}
    names = POLICY["names"] | {"payroll": ["10.99.0.21/32"]}
    await office.tunnel("access_apply", policy=ONLY_FINANCE | {"names": names})
    effect = (await office.tunnel("access_apply", policy=old, dry_run=True))["effect"]
    of_staff = [each["what"]["text"] for each in effect["guarded"] if each["group"] == "staff"]
    assert of_staff == ["10.99.0.21 (until now payroll)"]


async def test_an_effect_has_each_warning_with_its_remedy_apart(office):
    typo = POLICY | {"includes": {"finance": ["stafff"]}}
    effect = (await office.tunnel("access_apply", policy=typo))["effect"]
    assert [each["text"] for each in effect["advice"]] == effect["warnings"] != []


async def test_only_binds_the_groups_that_do_not_exist_yet(office):
    await office.tunnel("access_apply", policy=ONLY_FINANCE)
    for command, asked, cause in (
        ("allow", {"group": "interns", "to": ["office"]}, "interns may reach office"),
        ("include", {"group": "board", "included": ["finance"]}, "board includes finance"),
        ("default", {"default": "group:finance"}, "the default is group:finance"),
        ("off", {}, "there are no access rules"),
    ):
        with pytest.raises(Conflict, match=f"only finance may reach payroll: .*{cause}"):
            await office.tunnel(f"access_{command}", **asked)
    await office.tunnel("access_allow", group="interns", to=["office"], excluded=["payroll"])
    assert (await office.tunnel("access_revoke", group="finance"))["changed"]


async def test_an_exception_is_advised_only_for_the_groups_own_wider_rule(office):
    await office.tunnel("access_apply", policy=ONLY_FINANCE)
    for command, asked, advice in (
        ("allow", {"group": "interns", "to": ["office"]}, "a rule can leave out payroll"),
        ("allow", {"group": "interns", "to": ["payroll"]}, "if the expectation is out of date"),
        ("include", {"group": "interns", "included": ["finance"]}, "interns gets all that finance"),
        ("default", {"default": "group:finance"}, "if the expectation is out of date"),
        ("default", {"default": "any"}, "if the expectation is out of date"),
    ):
        with pytest.raises(Conflict) as refusal:
            await office.tunnel(f"access_{command}", **asked)
        assert refusal.value.hint.startswith(advice)


async def test_only_may_list_the_devices_without_a_group_and_have_ports(office):
    only = [{"groups": ["", "finance"], "to": "payroll", "ports": "443/tcp"}]
    await office.tunnel("access_apply", policy=ONLY_FINANCE | {"default": "any", "only": only})
    await office.tunnel("access_allow", group="ops", to=["payroll"], ports=["22/tcp"])
    with pytest.raises(Conflict):
        await office.tunnel("access_allow", group="ops", to=["payroll"], ports=["tcp"])
    with pytest.raises(Conflict, match="only devices without a group and finance"):
        await office.tunnel("access_off")
    assert (await stored(office))["only"] == only


async def test_who_tells_of_another_tunnel_that_reaches_the_target(office):
    async def warnings() -> list[str]:
        return (await office.tunnel("access_who", to="payroll", ports=["443/tcp"]))["warnings"]

    await office.tunnel("access_apply", policy=ONLY_FINANCE)
    assert await warnings() == [
        "The tunnel wg1 has no access rules, and lets 1 device reach it too."
    ]
    rule = {"service": "wg1", "group": "all", "to": ["10.99.0.0/24"], "default": "group:all"}
    await office.tunnel("access_allow", ports=["22/tcp"], **rule)
    assert await warnings() == []
    await office.tunnel("access_allow", ports=["tcp"], **rule)
    assert "wg1 has its own access rules" in (await warnings())[0]
    office.files["wg1"] = None
    assert "wg1 cannot be read" in (await warnings())[0]


async def test_a_server_that_is_closed_for_one_ip_version_only_is_warned_of(office):
    async def warnings(**parts) -> list[str]:
        asked = {"policy": ONLY_FINANCE | {"names": names} | parts, "dry_run": True}
        return (await office.tunnel("access_apply", **asked))["effect"]["warnings"]

    def staff_except(*excluded: str) -> list[dict]:
        return [{"group": "staff", "to": "office", "excluded": excluded}, POLICY["rules"][0]]

    names = POLICY["names"] | {"office": ["10.99.0.0/24", "fd01::/64"]}
    assert await warnings() == [], "the tunnel has no IPv6"
    office.files["wg0"] = parse_tunnel_file(WG0.replace("/27", "/27, fd77::1/64"))
    assert await warnings(only=[]) == [
        "payroll is kept closed only for IPv4, but the rules for finance, staff open IPv6 too. "
        "If the server has an IPv6 address, add that to the name payroll."
    ]
    both = staff_except("10.99.0.20", "fd01::20")
    assert await warnings(rules=both, only=[]) == []
    [of_expectation] = await warnings(rules=both)
    assert "payroll is kept closed only for IPv4, but the rules for staff open" in of_expectation
    names["payroll"] = ["10.99.0.20", "fd01::20"]
    assert await warnings() == []


async def test_a_comment_stays_with_its_rule_and_changes_nobodys_access(office):
    async def allow(**asked) -> dict:
        return await office.tunnel("access_allow", group="staff", to=["hub"], **asked)

    await allow(ports=["80/tcp", "443/tcp"], default="none")
    result = await allow(ports=["80/tcp", "443/tcp"], comment="the wiki")
    edit = 'comment "the wiki" set: staff may reach hub on 80/tcp, 443/tcp'
    assert result["effect"]["edits"] == [edit]
    assert told(result) == []
    assert edit in (await office.history())[-1][0]
    assert not (await allow(ports=["80/tcp"]))["changed"]
    for wrong in ("two\nlines", "\x1b[2J", "ü" * 101):
        with pytest.raises(InvalidArgument, match="cannot be a comment"):
            await allow(comment=wrong)


async def test_a_server_that_moves_into_another_groups_network_is_announced(office):
    async def warnings(address: str) -> list[str]:
        result = await office.tunnel("access_name", name="payroll", networks=[address])
        return [each["text"] for each in result["effect"]["caused"]]

    await office.tunnel("access_apply", policy=POLICY | {"expectations": []})
    await office.tunnel("access_allow", group="contractors", to=["10.98.0.0/24"])
    assert await warnings("10.99.0.21") == []
    opened = "At its new address, payroll is more open than before to contractors."
    assert opened in await warnings("10.98.0.20")
