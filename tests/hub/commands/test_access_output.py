"""How access rules, the effect of a change, and those who reach a target are printed."""

from msgspec.structs import replace

from nefia.api.hub.access import AccessRules, GroupAccess, Rule
from nefia.api.hub.access_answers import (
    AccessDifference,
    Destinations,
    Effect,
    GroupMembers,
    GuardedGain,
    Reachers,
    ReachingDevice,
    ReachingGroup,
    Way,
)
from nefia.api.hub.access_policy import Expected, ExpectedOnly, Policy, WrittenRule
from nefia.cli.hub.tunnel import access_output

STAFF = GroupMembers("staff", 1, 0, ("pc",), (), 0)
UNGROUPED = GroupMembers(None, 0, 0, (), (), 0)


def printed(capsys):
    return [" ".join(line.split()) for line in capsys.readouterr().out.splitlines()]


def places(text, excluded=()):
    return Destinations(
        text=text, to=(), excluded=excluded, ports=(), excluded_ports=(), is_cut=False
    )


def test_a_tunnel_without_rules(capsys):
    access_output.show_rules(AccessRules("wg0", None, 2, [], Policy("unrestricted")))
    assert printed(capsys) == ["wg0 has no access rules, so its peers reach everything."]


def test_a_policy_is_shown_as_it_was_written(capsys):
    policy = Policy(
        default="group:staff",
        names={"office": ("10.1.0.0/16", "10.2.0.0/16")},
        includes={"finance": ("staff",)},
        rules=(
            WrittenRule("staff", "office", excluded=("10.1.0.20", "10.1.0.21")),
            WrittenRule("finance", "10.1.0.20", "443/tcp", comment="payroll"),
        ),
        expectations=(Expected("staff", "office", True, "22/tcp"), Expected("", "hub", False)),
        only=(ExpectedOnly(("finance", ""), "10.1.0.20"),),
    )
    groups = [GroupAccess(name, 1, (Rule("office"),)) for name in ("finance", "staff")]
    groups.append(GroupAccess("guests", 3, ()))

    access_output.show_rules(AccessRules("wg0", policy.default, 2, groups, policy))

    assert printed(capsys) == [
        "GROUP PEERS MAY-REACH PORTS COMMENT",
        "finance 1 as staff - -",
        "finance 1 10.1.0.20 443/tcp payroll",
        "staff 1 office except 10.1.0.20,10.1.0.21 all -",
        "guests 3 nothing - -",
        "(no group) 2 as staff - -",
        "",
        "NAME STANDS-FOR",
        "office 10.1.0.0/16, 10.2.0.0/16",
        "",
        "GROUP MUST TARGET PORTS",
        "staff reach office 22/tcp",
        "(no group) not reach hub any",
        "all but finance,(no group) not reach 10.1.0.20 any",
    ]


def test_an_effect_has_each_groups_gains_and_says_what_it_leaves_out(capsys):
    effect = Effect(
        edits=["rule added: staff may reach office"],
        differences=[
            AccessDifference("staff", "gains", places("office except db", ("db",)), False),
            AccessDifference(None, "loses", places("hub"), False),
        ],
        more_differences=3,
        groups=[STAFF, UNGROUPED],
        warnings=[],
        guarded=(GuardedGain("staff", places("payroll"), "guests are kept out"),),
        has_more_guarded=True,
    )
    access_output.show_effect(effect)
    assert printed(capsys) == [
        "Rule added: staff may reach office.",
        "staff, with 1 device (pc):",
        "gains office except db",
        "note: this opens payroll, although guests are kept out",
        "(no group), with no device:",
        "loses hub",
        'What follows "except" there stays as it is, whether the group reaches it or not.',
        "There are 3 more gains and losses.",
        "The gains have more addresses that an exception or an expectation guards.",
    ]


def test_an_effect_on_nobody(capsys):
    nothing = Effect(edits=[], differences=[], more_differences=0, groups=[], warnings=[])
    access_output.show_effect(nothing)
    assert printed(capsys) == ["Nobody gains or loses anything."]


def test_who_reaches_a_target_and_why(capsys):
    ways = [Way(None, "staff may reach office", None), Way(None, "it may print", places("631/tcp"))]
    device = ReachingDevice("pc", "staff", "aif7ng47", "Ann", "portal", ("10.77.0.2/32",))
    found = Reachers("wg0", "db", [ReachingGroup(STAFF, ways)], ["guests", None], [device], None)

    access_output.show_reachers(found)
    assert printed(capsys) == [
        "These reach db:",
        "staff, with 1 device (pc)",
        "because staff may reach office",
        "only 631/tcp, because it may print",
        "",
        "DEVICE GROUP PERSON SOURCE SENDS-FROM",
        "pc staff Ann (aif7ng47) portal 10.77.0.2",
        "",
        "These do not: guests, (no group).",
    ]

    access_output.show_reachers(replace(found, groups=[], devices=[]))
    assert printed(capsys) == ["Nobody reaches db."]
