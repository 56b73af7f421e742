"""Revokes the keys and certificates of a member whose machine was lost or stolen.

A revocation is part of the configuration, so it takes effect on every node once it is committed.
`net.trust` enforces it. These functions return a configuration that must be the log's next entry.
"""

from __future__ import annotations

from collections.abc import Iterable

from nefia.base.errors import InvalidArgument
from nefia.raft.configuration import MAX_REVOCATIONS, REMOVED, Configuration, Member
from nefia.raft.core import Raft
from nefia.state.records import Event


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
    """Return whether the node's last removal revoked it. An invitation revokes certificates too."""
    removals = [each.index for each in history if (each.kind, each.node_id) == (REMOVED, node_id)]
    revoked = [each.index for each in configuration.revoked_names if each.node_id == node_id]
    return bool(removals and revoked) and revoked[-1] >= removals[-1]
