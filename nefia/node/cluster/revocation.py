"""Revokes the keys and certificates of a member whose machine was lost or stolen.

A revocation is part of the configuration, so it takes effect on every node once it is committed.
`net.trust` enforces it. These functions return a configuration that must be the log's next entry.
"""

from collections.abc import Iterable, Sequence

from nefia.api.history import InvitationUsed, NodeInvited
from nefia.base.errors import InvalidArgument
from nefia.raft.configuration import ADDED, MAX_REVOCATIONS, REMOVED, Configuration, Member
from nefia.raft.core import Raft
from nefia.state.cluster.events import what_happened
from nefia.state.records import Event

MAX_CLOCK_LEAD_SECONDS = 3600
"""How far ahead of the leader's clock that of an inviting member is believed to be."""
_INVITATION = (NodeInvited.kind(), InvitationUsed.kind())


def require_revocable(
    configuration: Configuration, member: Member, keys: tuple[str, ...], *, has_tls: bool
) -> None:
    """Raise InvalidArgument if the member's `keys` cannot be revoked."""
    if not member.keys and not has_tls:
        raise InvalidArgument(
            f"{member.id} has no key to revoke, because this cluster does not use TLS",
            hint="remove it without --revoke, and block its access to the other nodes",
        )
    revoked = len(configuration.revoked_keys)
    if revoked + len(keys) > MAX_REVOCATIONS:
        raise InvalidArgument(
            f"{revoked} keys are already revoked, and the limit is {MAX_REVOCATIONS}",
            hint="remove the node without --revoke, and then run nefia cert rotate-ca",
        )


def revoke_keys(raft: Raft, new: Configuration, keys: tuple[str, ...]) -> Configuration:
    return new.revoking_keys(keys, raft.log.last_index + 1, raft.term)


def revoke_certificates(
    raft: Raft, new: Configuration, node_id: str, before_s: int
) -> Configuration:
    """Revoke the certificates for `node_id` whose validity began before `before_s` (UTC)."""
    return new.revoking_name(node_id, before_s, raft.log.last_index + 1, raft.term)


def was_revoked(configuration: Configuration, history: Iterable[Event], node_id: str) -> bool:
    """Return whether the node's certificates were revoked at its last removal, or after it.

    An earlier revocation does not count, since adding an invited node revokes its older
    certificates too.
    """
    removals = [each.index for each in history if (each.kind, each.node_id) == (REMOVED, node_id)]
    revoked = [each.index for each in configuration.revoked_names if each.node_id == node_id]
    return bool(removals and revoked) and revoked[-1] >= removals[-1]


def was_removed(raft: Raft, history: Iterable[Event], node_id: str) -> bool:
    """Return whether the node is a former member, as opposed to one that has joined unnoticed."""
    if node_id in raft.log.configuration.ids:
        return False
    is_recorded = any((each.kind, each.node_id) == (REMOVED, node_id) for each in history)
    return is_recorded or raft.log.newest_configuration_with(node_id) > 0


def has_certificates_left(
    configuration: Configuration, history: Sequence[Event], node_id: str, *, force: bool
) -> bool:
    """Return whether a node that is no member has an invitation or a certificate to revoke.

    Without `force` the history must know the node, since its id may be mistyped.
    """
    kinds = [e.kind for e in history if e.node_id == node_id and e.kind in (REMOVED, *_INVITATION)]
    if kinds and kinds[-1] in _INVITATION:
        return True
    # Its keys are forgotten, and only a certificate with a name can be revoked without them.
    is_known = bool(kinds) and configuration.names_only
    return (is_known or force) and not was_revoked(configuration, history, node_id)


def after_last_certificate(history: Iterable[Event], node_id: str, now_s: int) -> int:
    """Return the first second in which no certificate from the node's invitations has begun."""
    said = (what_happened(each) for each in history if each.node_id == node_id)
    seconds = [each.first_second for each in said if isinstance(each, InvitationUsed)]
    latest = max([now_s, *seconds])
    latest_believable = now_s + MAX_CLOCK_LEAD_SECONDS
    return min(latest, latest_believable) + 1


def first_unused_second(
    configuration: Configuration, history: Iterable[Event], node_id: str
) -> int:
    """Return the earliest start of a certificate with which an invitation can add the node.

    Adding a node with a certificate from second 100 revokes the certificates from before 100. The
    certificate from 100 stays valid, but must not add the node again, so the result is 101.
    """
    additions = {each.index for each in history if (each.kind, each.node_id) == (ADDED, node_id)}
    seconds = []
    for revoked in configuration.revoked_names:
        if revoked.node_id != node_id:
            continue
        if revoked.index in additions:
            seconds.append(revoked.began_s + 1)
        else:
            seconds.append(revoked.began_s)
    return max(seconds, default=0)


def has_changed_since(
    configuration: Configuration, history: Iterable[Event], node_id: str, index: int | None
) -> bool:
    """Return whether the node was added, removed or revoked after that entry, if one is known."""
    changes = [e.index for e in history if e.node_id == node_id and e.kind in (ADDED, REMOVED)]
    changes += [each.index for each in configuration.revoked_names if each.node_id == node_id]
    return index is not None and max(changes, default=0) > index
