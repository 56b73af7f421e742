"""A tunnel's access policy as it was written, with its names and included groups.

An operator may write that the group `staff` reaches `office`, where `office` is a *name* for some
networks. If `admins` *includes* `staff`, it has that rule too. An *expectation*, such as "guests do
not reach office", is a test that every later change must pass.
"""

from typing import Annotated

from msgspec import Meta

from nefia.api.action import Params


class WrittenRule(Params):
    """Lets the peers of a group open connections."""

    group: str
    """The group."""
    to: str
    """An address, a network, a name, `hub`, `peers`, `group:NAME`, `internet` or `any`."""
    ports: str = ""
    """Such as `443/tcp`, `8000-8100/udp`, `tcp` or `icmp`. By default all protocols."""
    excluded: tuple[str, ...] = ()
    """The addresses, networks and names that this rule does not open. Another rule may."""
    comment: str = ""
    """Why the rule is there: one line of up to 200 bytes (feature level 9)."""


class Expected(Params):
    """What must stay true of a group, whoever is in it."""

    group: str
    """The group. Empty for the peers without one."""
    to: str
    """An address, a network, a name, `hub` or `internet`."""
    reaches: bool
    """If true, the group reaches each of these addresses. If false, it reaches none."""
    ports: str = ""
    """The group reaches all of these ports, or none. By default, any one port counts."""


class ExpectedOnly(Params):
    """That only some groups reach a target, whichever groups there will be (feature level 9)."""

    groups: Annotated[tuple[str, ...], Meta(min_length=1)]
    """The groups that may reach it. They need not. An empty name is for the peers without one."""
    to: str
    """An address, a network, a name, `hub` or `internet`."""
    ports: str = ""
    """The others reach none of these ports. By default, no port at all."""


class Policy(Params):
    """All that decides what the groups of a tunnel reach."""

    default: str
    """What peers without a group may reach: `any`, `none` or `group:NAME`. It is `unrestricted` if
    the rules are off. The policy then has only names."""
    names: dict[str, tuple[str, ...]] = {}  # noqa: RUF012
    """The addresses and networks for which each name stands."""
    includes: dict[str, tuple[str, ...]] = {}  # noqa: RUF012
    """For each group, the groups whose rules it has too."""
    rules: tuple[WrittenRule, ...] = ()
    """Their order does not matter."""
    expectations: tuple[Expected, ...] = ()
    """A change of the policy that breaks one is refused."""
    only: tuple[ExpectedOnly, ...] = ()
    """The expectations that a file writes with `only`."""
