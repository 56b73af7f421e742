"""After `allow GROUP TARGET --except X`, the group does not reach X."""

import shlex

import pytest

from nefia.base.errors import Conflict
from nefia.hub.access.exceptions import MAX_REMEDIES
from tests.hub.actions.office import MEMBER_PORT, new_key
from tests.hub.actions.restoring import without_kernel  # noqa: F401

pytestmark = pytest.mark.slow

OFFICE = "10.99.0.0/24"
PAYROLL = "10.99.0.20"


async def begin_with(office, *rules, **more):
    policy = {"default": "none", "names": {"payroll": [PAYROLL]}, "rules": rules} | more
    await office.tunnel("access_apply", policy=policy)


def rule(group, to, ports="", excluded=()):
    return {"group": group, "to": to, "ports": ports, "excluded": excluded}


async def rules_of(office):
    rules = (await office.tunnel("access"))["policy"]["rules"]
    return {(it["group"], it["to"], it.get("ports", ""), *it.get("excluded", ())) for it in rules}


async def reaching(office, to, *ports):
    found = await office.tunnel("access_who", to=to, ports=ports)
    return [each["members"]["group"] for each in found["groups"]]


async def test_only_the_groups_own_rules_that_open_the_address_are_narrowed(office):
    await begin_with(
        office,
        rule("staff", OFFICE),
        rule("staff", "payroll", "443/tcp"),
        rule("staff", "10.5.0.0/24"),
        rule("finance", OFFICE),
    )

    await office.tunnel("access_allow", group="staff", to=["any"], excluded=["payroll"])

    assert await reaching(office, "payroll") == ["finance"]
    assert await rules_of(office) == {
        ("staff", "any", "", "payroll"),
        ("staff", OFFICE, "", "payroll"),
        ("staff", "10.5.0.0/24", ""),
        ("finance", OFFICE, ""),
    }


async def test_a_rule_for_other_ports_stays(office):
    await begin_with(office, rule("staff", "payroll", "443/tcp"), rule("staff", OFFICE, "1-99/tcp"))
    asked = {"group": "staff", "to": ["any"], "ports": ["22/tcp"], "excluded": ["payroll"]}

    await office.tunnel("access_allow", **asked)

    assert await reaching(office, "payroll", "22/tcp") == []
    assert await reaching(office, "payroll", "443/tcp") == ["staff"]


async def test_the_exception_holds_for_a_later_peer_and_after_a_failover(office):
    standby, _ = MEMBER_PORT
    await begin_with(office, rule("staff", "peers"), rule("staff", "hub"))
    excluded = ["10.77.0.16/28", standby]

    await office.tunnel("access_allow", group="staff", to=[OFFICE], excluded=excluded)
    await office.tunnel("add", name="camera", public_key=new_key(), allowed_ips=["10.77.0.20"])

    assert await reaching(office, "10.77.0.20") == []
    assert ("staff", "hub", "", f"{standby}/32") in await rules_of(office)


@pytest.mark.parametrize(
    ("inherited", "remedy"),
    [
        (OFFICE, f"allow --service wg0 --except payroll base {OFFICE}"),
        (PAYROLL, f"revoke --service wg0 base {PAYROLL}"),
    ],
)
async def test_it_fails_if_an_included_group_opens_the_address(office, inherited, remedy):
    await begin_with(
        office, rule("base", inherited), rule("staff", OFFICE), includes={"staff": ["base"]}
    )
    before = await rules_of(office)
    asked = {"group": "staff", "to": ["any"], "excluded": ["payroll"]}

    with pytest.raises(Conflict, match="staff includes base") as raised:
        await office.tunnel("access_allow", **asked)

    assert await rules_of(office) == before
    assert raised.value.hint.endswith(f"nefia tunnel access {remedy}")

    verb, *_, group, to = shlex.split(remedy)
    more = {"excluded": ["payroll"]} if verb == "allow" else {}
    await office.tunnel(f"access_{verb}", group=group, to=[to], **more)
    await office.tunnel("access_allow", **asked)
    assert await reaching(office, "payroll") == []


async def test_the_remedy_closes_each_included_group_and_the_innermost_first(office):
    includes = {"staff": ["base", "print"], "base": ["core"]}
    inherited = rule("base", OFFICE), rule("core", "any"), rule("print", "payroll", "631/tcp")
    await begin_with(office, *inherited, includes=includes)

    with pytest.raises(Conflict) as raised:
        await office.tunnel("access_allow", group="staff", to=["any"], excluded=["payroll"])

    commands = raised.value.hint.rpartition(": ")[2].split(" && ")
    core = "nefia tunnel access allow --service wg0 --except payroll core any"
    base = f"nefia tunnel access allow --service wg0 --except payroll base {OFFICE}"
    printing = "nefia tunnel access revoke --service wg0 --port 631/tcp print payroll"
    assert sorted(commands) == [base, core, printing]
    assert commands.index(core) < commands.index(base)


async def test_a_remedy_of_too_many_commands_is_not_given_in_part(office):
    groups = [f"team{number}" for number in range(MAX_REMEDIES + 1)]
    await begin_with(office, *(rule(it, OFFICE) for it in groups), includes={"staff": groups})

    with pytest.raises(Conflict) as raised:
        await office.tunnel("access_allow", group="staff", to=["any"], excluded=["payroll"])

    assert raised.value.hint.endswith("nefia tunnel access who --service wg0 payroll")


async def test_it_fails_if_an_included_group_would_open_the_address_after_a_failover(office):
    standby, _ = MEMBER_PORT
    await begin_with(office, rule("base", "hub"), includes={"staff": ["base"]})

    with pytest.raises(Conflict, match="base may reach hub"):
        await office.tunnel("access_allow", group="staff", to=["any"], excluded=[standby])


async def close_payroll(office, to=OFFICE, **more):
    await begin_with(office, rule("staff", OFFICE), **more)
    await office.tunnel("access_allow", group="staff", to=[to], excluded=["payroll"])


@pytest.mark.parametrize("first", [OFFICE, "any"])
@pytest.mark.parametrize(
    "later",
    [
        {"to": ["any"], "excluded": ["10.99.0.30"]},
        {"to": ["any"]},
        {"to": ["any"], "ports": ["443/tcp"], "excluded": ["10.99.0.30"]},
        {"to": ["10.0.0.0/8"], "ports": ["tcp", "icmp"]},
    ],
)
async def test_a_later_rule_keeps_the_exception(office, first, later):
    await close_payroll(office, first)

    await office.tunnel("access_allow", group="staff", **later)

    assert await reaching(office, "payroll") == []
    assert await reaching(office, "10.5.0.1", "443/tcp") == ["staff"]


@pytest.mark.parametrize(
    "later",
    [
        {"to": ["payroll"], "ports": ["443/tcp"]},
        {"to": [PAYROLL]},
        {"to": ["any"], "reset_exceptions": True},
    ],
)
async def test_a_rule_that_is_meant_to_opens_it_for_good(office, later):
    await close_payroll(office)

    await office.tunnel("access_allow", group="staff", **later)
    await office.tunnel("access_allow", group="staff", to=["any"], comment="again")
    await office.tunnel("access_name", name="lab", networks=["10.5.0.0/24"])

    assert await reaching(office, "payroll", "443/tcp") == ["staff"]


async def test_the_hub_can_be_opened_within_a_wide_exception(office):
    await begin_with(office, rule("staff", "any", excluded=["10.0.0.0/8"]))

    await office.tunnel("access_allow", group="staff", to=["hub"], ports=["53/udp"])

    assert await reaching(office, "10.77.0.1", "53/udp") == ["staff"]


@pytest.mark.parametrize(("name", "network"), [("lab", "10.0.0.0/8"), ("payroll", "10.5.0.20")])
async def test_a_changed_name_keeps_the_exception(office, name, network):
    await close_payroll(office)
    await office.tunnel("access_name", name="lab", networks=["10.5.0.0/24"])
    await office.tunnel("access_allow", group="staff", to=["lab"])

    await office.tunnel("access_name", name=name, networks=[network])

    assert await reaching(office, "payroll") == []
    assert await reaching(office, "10.5.0.1") == ["staff"]


@pytest.mark.parametrize("remedy", ["close", "lift"])
@pytest.mark.parametrize("last", ["allow", "include"])
async def test_no_included_group_undoes_the_exception_later(office, last, remedy):
    await close_payroll(office)
    steps = {
        "allow": {"group": "base", "to": ["any"]},
        "include": {"group": "staff", "included": ["base"]},
    }
    [first] = steps.keys() - {last}
    await office.tunnel(f"access_{first}", **steps[first])

    with pytest.raises(Conflict, match="staff includes base") as raised:
        await office.tunnel(f"access_{last}", **steps[last])

    assert "staff" not in await reaching(office, "payroll")
    if remedy == "close":
        assert raised.value.hint.endswith("allow --service wg0 --except payroll base any")
        await office.tunnel("access_allow", group="base", to=["any"], excluded=["payroll"])
    else:
        assert "nefia tunnel access allow --service wg0 staff payroll;" in raised.value.hint
        await office.tunnel("access_allow", group="staff", to=["payroll"])
    await office.tunnel(f"access_{last}", **steps[last])
    assert ("staff" in await reaching(office, "payroll")) == (remedy == "lift")


async def test_a_policy_file_keeps_its_rules_as_they_are_written(office):
    await begin_with(office, rule("staff", OFFICE), rule("staff", "any", excluded=["payroll"]))

    assert await reaching(office, "payroll") == ["staff"]
    [warning] = (await office.tunnel("access"))["warnings"]
    assert "payroll" in warning


@pytest.mark.parametrize("included", ["staff", "clerks"])
async def test_a_wider_rule_keeps_the_exception_of_an_included_group(office, included):
    await close_payroll(office, includes={"finance": [included], "clerks": ["staff"]})
    await office.tunnel("access_allow", group="staff", to=[OFFICE], excluded=["10.99.0.21"])
    await office.tunnel("access_allow", group="finance", to=["payroll"], ports=["443/tcp"])

    await office.tunnel("access_allow", group="finance", to=[OFFICE], excluded=["10.99.0.21"])

    assert await reaching(office, "payroll", "22/tcp") == []
    assert await reaching(office, "payroll", "443/tcp") == ["finance"]
    await office.tunnel("access_allow", group="finance", to=[OFFICE], reset_exceptions=True)
    assert await reaching(office, "payroll", "22/tcp") == ["finance"]


async def paste(office, commands):
    for command in commands.split(" && "):
        verb, *words, group, to = shlex.split(command.removeprefix("nefia tunnel access "))
        options = dict(zip(words[::2], words[1::2], strict=True))
        asked = {"group": group, "to": [to]}
        if "--port" in options:
            asked["ports"] = [options["--port"]]
        if "--except" in options:
            asked["excluded"] = [options["--except"]]
        if "--comment" in options:
            asked["comment"] = options["--comment"]
        await office.tunnel(f"access_{verb}", **asked)


@pytest.mark.parametrize("named_for", ["finance", "audit"])
async def test_the_remedy_for_a_wider_rule_keeps_the_rules_that_name_the_address(office, named_for):
    named = rule(named_for, "payroll", "443/tcp") | {"comment": "pay slips"}
    others = rule("finance", OFFICE), rule("temps", OFFICE, "80/tcp", excluded=["payroll"])
    await begin_with(office, named, *others, includes={"finance": ["audit"]})
    with pytest.raises(Conflict) as raised:
        await office.tunnel("access_include", group="temps", included=["finance"])

    await paste(office, raised.value.hint.rpartition(": ")[2])
    await office.tunnel("access_include", group="temps", included=["finance"])

    assert "finance" in await reaching(office, "payroll", "443/tcp")
    assert await reaching(office, "payroll", "80/tcp") == []
    rules = (await office.tunnel("access"))["policy"]["rules"]
    assert [it["group"] for it in rules if it.get("comment") == "pay slips"] == [named_for]


async def test_opening_an_exception_by_name_leaves_no_warning_and_cites_the_own_group(office):
    await close_payroll(office)
    await office.tunnel("access_allow", group="guests", to=[OFFICE], excluded=["payroll"])

    result = await office.tunnel("access_allow", group="staff", to=["payroll"], ports=["443/tcp"])

    [gain] = result["effect"]["guarded"]
    assert "staff" in gain["guard"]
    assert (await office.tunnel("access"))["warnings"] == []
