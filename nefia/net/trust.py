"""Who may speak, of those whose certificates TLS has accepted. Pure rules (SPEC 2 and 7).

An authority may have made certificates for more than this cluster's nodes, and for nodes that have
left it. What is known of that stands in the replicated configuration, as far as that is committed.
"""

from __future__ import annotations

from attrs import frozen

from nefia.base.streams import PeerCertificate
from nefia.base.text import format_second
from nefia.net.handshake import KeyRejection, Rejection
from nefia.raft.configuration import RevokedKey, RevokedName


@frozen
class Trust:
    """`locks` and `name_locks`: whose keys, and whose earlier certificates, open nothing any more.
    `names_only`: who names no node id is refused."""

    revoked_keys: tuple[RevokedKey, ...] = ()
    names_only: bool = False
    revoked_names: tuple[RevokedName, ...] = ()

    def refuse_key(self, shown: PeerCertificate | None) -> Rejection | None:
        """Why nothing is taken from whoever has this key, or None. None without TLS."""
        revoked = next(
            (revoked for revoked in self.revoked_keys if shown and revoked.key == shown.key), None
        )
        if revoked is None:
            return None
        message = (
            "this key was locked out when its node was removed: whoever has it needs a new one, "
            "from nefia cluster invite or nefia cert issue"
        )
        return KeyRejection("removed", message, revoked.index, revoked.term)

    def refuse_name(self, node_id: str, shown: PeerCertificate | None) -> Rejection | None:
        """Why who calls itself `node_id` is not believed, or None."""
        if shown is None:
            return None
        if node_id in shown.node_ids:
            return self._refuse_revoked_name(node_id, shown)
        if shown.node_ids:
            names = ", ".join(sorted(shown.node_ids))
            why = f"the certificate of who calls itself {node_id} is for {names}"
        elif self.names_only:
            why = (
                f"the certificate of who calls itself {node_id} names no node, and all members of "
                f"this cluster have one that does: give it the URI nefia://{node_id}, as nefia "
                "cert issue does"
            )
        else:
            return None  # it may be anyone's
        return Rejection("tls", why)

    def _refuse_revoked_name(self, node_id: str, shown: PeerCertificate) -> Rejection | None:
        """It may name other nodes too, and is good for those."""
        for revoked in self.revoked_names:
            if revoked.node_id == node_id and shown.began_s < revoked.began_s:
                message = (
                    f"the certificates of {node_id} that began before "
                    f"{format_second(revoked.began_s)} were locked out, and this one began at "
                    f"{format_second(shown.began_s)}: whoever has it needs a new one, from nefia "
                    "cluster invite or nefia cert issue"
                )
                return KeyRejection("removed", message, revoked.index, revoked.term)
        return None

    def refuse(self, node_id: str, shown: PeerCertificate | None) -> Rejection | None:
        return self.refuse_key(shown) or self.refuse_name(node_id, shown)
