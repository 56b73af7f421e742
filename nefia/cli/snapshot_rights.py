"""Says where the rights in a snapshot differ from the cluster's, for the preview of a restore.

*Rights* are what decides who may reach what through a tunnel: the access rules, the state of each
person, and each peer's group and expiry. A typical result is "laptop of wg0 has the group guests
now, and the group staff in the snapshot."

Throughout, `then` is from the snapshot and `now` from the cluster. Each `_of_...` function yields
the differences of one kind of record.
"""

from __future__ import annotations

import math
from collections.abc import Container, Iterator, Sequence

from msgspec.structs import replace

from nefia.api.hub.access import AccessOpenings, described, group_in_words
from nefia.base.errors import NefiaError
from nefia.base.text import format_duration
from nefia.cli.framework import Setup
from nefia.hub.access.comparison import beyond
from nefia.hub.access.edits import changed_entries, shown
from nefia.state.records import (
    PeerProfile,
    PeerState,
    Person,
    TunnelAccess,
    TunnelPeer,
    TunnelRecord,
)
from nefia.state.tunnels.group_sources import has_copy
from nefia.state.tunnels.peers import Tunnels
from nefia.state.tunnels.people import People
from nefia.state.tunnels.rights import EnabledKey, PeerRights, PersonRights, Rights, TunnelRights
from nefia.state.tunnels.rule import is_routed


def differences(
    saved: Sequence[TunnelRecord],
    present: Sequence[Rights],
    saved_ms: int,
    *,
    old_rights: bool = False,
    member_ports: Container[int] = (),
) -> Iterator[str]:
    """Yield a sentence for each difference. `member_ports` are those of Raft."""
    then = Tunnels(saved)
    rules = _rules_by_tunnel(present)
    peers = {it.place: it for it in present if isinstance(it, PeerRights)}
    for service, access in sorted(then.access.table.records.items()):
        if service not in rules:
            yield f"{service}: it has no access rules now, and gets those of the snapshot."
        elif old_rights:
            undone = _of_undone_rules(access, rules[service], member_ports)
            yield from (f"{service}: {each}." for each in undone)
        else:
            staying = _of_kept_rules(access, rules[service], member_ports)
            yield from (f"{service}: this would stay: {each}." for each in staying)
    found = [
        f"{peer.name} of {peer.service} is only in the snapshot, and gets the rights it had then."
        for place, peer in then.table.records.items()
        if place not in peers and peer.state(saved_ms) is PeerState.ACTIVE
    ]
    for now in (it for it in peers.values() if not it.peer.is_removed):
        found += [f"{now.peer.name} of {now.peer.service} {each}." for each in _of_peer(then, now)]
    for person in (it.person for it in present if isinstance(it, PersonRights)):
        old = then.people.records.get((person.issuer, person.subject))
        cases = _of_person(old or _unrecorded(then, person), person)
        stays = ""
        if not old:
            stays = (
                " The snapshot has no record of this person, so this stays even with --old-rights."
            )
        found += [f"{person.name} ({person.id}) {each}.{stays}" for each in cases]
    yield from sorted([*found, *_of_keys(then, present)])


def openings(
    setup: Setup, saved: Sequence[TunnelRecord], present: Sequence[Rights], *, dry_run: bool
) -> Iterator[str]:
    """Yield a sentence for each guarded address that the snapshot's access rules would open."""
    consistency = "local" if dry_run else "linearizable"  # A dry run needs no leader.
    rules = _rules_by_tunnel(present)
    for service, then in sorted(Tunnels(saved).access.table.records.items()):
        if service not in rules or rules[service] == then:
            continue
        try:
            found = setup.call(AccessOpenings(shown(then.policy), service), consistency=consistency)
        except NefiaError as error:  # A broken tunnel must not prevent a restore.
            yield f"nefia cannot tell which guarded addresses of {service} open: {error.message}"
            continue
        for gain in found.guarded:
            yield f"{service}: for {group_in_words(gain.group or '')}, {gain}."
        if found.has_more_guarded:
            yield f"{service}: this opens more guarded addresses."
        yield from (f"{service}: {each}" for each in found.moved)


def _rules_by_tunnel(present: Sequence[Rights]) -> dict[str, TunnelAccess]:
    return {it.access.service: it.access for it in present if isinstance(it, TunnelRights)}


def _of_keys(then: Tunnels, present: Sequence[Rights]) -> Iterator[str]:
    enabled = {it.public_key for it in present if isinstance(it, EnabledKey)}
    peers = dict(then.table.records.items())
    peers |= {it.place: it.peer for it in present if isinstance(it, PeerRights)}
    for (service, key), peer in peers.items():
        if key in enabled and key in then.disabled.records and not peer.is_removed:
            yield f"{peer.name} of {service} is enabled now, and disabled in the snapshot."
    for key in {*then.disabled.records} - enabled - {key for _, key in peers}:
        yield (
            f"The key {key} of a tunnel's file is disabled in the snapshot, and the restore "
            "disables it with or without --old-rights."
        )


def _unrecorded(then: Tunnels, now: Person) -> Person:
    """Return a stand-in for a person of whom the snapshot has no record.

    The snapshot may still have the person's devices, so the group is taken from those devices.
    """
    devices = People(then).devices(now.identity)
    groups = {then.profiles.of(each.service, each.public_key).group for each in devices}
    group = min(groups - {now.claimed_group}, default=now.claimed_group)
    return replace(then.person(now.identity), claimed_group=group)


def _of_person(then: Person, now: Person) -> Iterator[str]:
    def facts(person: Person) -> tuple[str, ...]:
        group = person.group or person.claimed_group
        limit = person.device_limit
        return (
            "is suspended" if person.is_suspended else "is not suspended",
            "is refused by the provider" if person.is_refused else "is not refused",
            f"has the group {group}" if group else "has no group",
            "has no limit on devices" if limit is None else f"has a device limit of {limit}",
        )

    for old, new in zip(facts(then), facts(now), strict=True):
        if old != new:
            yield f"{new} now, and {old} in the snapshot"
    yield from _of_expiry(then.expires_ms, now.expires_ms)


def _of_undone_rules(
    then: TunnelAccess, now: TunnelAccess, member_ports: Container[int]
) -> Iterator[str]:
    if then.default != now.default:
        yield f"the default would change from {now.default} to {then.default}"
    yield from _of_groups(then, now, member_ports, only_then="would gain", only_now="would lose")
    for change in changed_entries(now.policy, then.policy):
        yield f"this would change: {change}"


def _of_kept_rules(
    then: TunnelAccess, now: TunnelAccess, member_ports: Container[int]
) -> Iterator[str]:
    if then.default != now.default:
        yield f"the default is {now.default} now, and {then.default} in the snapshot"
    yield from _of_groups(
        then, now, member_ports, only_then="has since lost", only_now="has since gained"
    )
    for change in changed_entries(then.policy, now.policy):
        yield f"since the snapshot, {change}"


def _of_groups(
    then: TunnelAccess,
    now: TunnelAccess,
    member_ports: Container[int],
    *,
    only_then: str,
    only_now: str,
) -> Iterator[str]:
    """`only_then` and `only_now` are the verbs for what a group reaches at only that time."""
    for group in sorted(then.groups | now.groups):
        old = then.shown_for(group)
        new = now.shown_for(group)
        for verb, these, others in ((only_then, old, new), (only_now, new, old)):
            if rules := [*beyond(these, others, member_ports)]:
                yield f"the group {group} {verb} {described(rules)}"


def _of_peer(saved: Tunnels, now: PeerRights) -> Iterator[str]:
    then = saved.table.records.get(now.place)
    if then is None or then.is_undone:
        if now.restricts_file:
            yield "is not in the snapshot, and the tunnel's file gives it neither group nor expiry"
        return
    new = _group_of(now.peer, now.profile)
    old = _group_of(then, saved.profiles.of(*now.place))
    if new != old:
        yield f"has {new} now, and {old} in the snapshot"
    owners = now.profile.identity, saved.profiles.of(*now.place).identity
    new, old = (each.id if each else "nobody" for each in owners)
    if new != old:
        yield f"belongs to {new} now, and to {old} in the snapshot"
    yield from _of_expiry(then.expires_ms, now.peer.expires_ms)


def _group_of(peer: TunnelPeer, profile: PeerProfile) -> str:
    """Describe the group that was set for the device itself.

    An older version copied a person's group from the OpenID claims into each device. Such a copy
    counts as the person's group, and not as the device's.
    """
    signs_in = profile.identity is not None and not profile.identity.is_local
    is_of_claims = signs_in and has_copy(profile) and not is_routed(peer)
    if profile.group and not is_of_claims:
        return f"the group {profile.group}"
    return "a lost group" if profile.has_lost_group else "no group"


def _of_expiry(old_ms: int, new_ms: int) -> Iterator[str]:
    if bool(new_ms) != bool(old_ms):
        yield f"has an expiry only {'now' if new_ms else 'in the snapshot'}"
    elif new_ms != old_ms:
        by = format_duration(math.ceil(abs(new_ms - old_ms) / 1000))
        yield f"expires {by} {'later' if old_ms > new_ms else 'earlier'} in the snapshot"
