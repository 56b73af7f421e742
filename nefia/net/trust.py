"""Pure rules that decide which certificates, of those that TLS accepts, may act as which node.

The CA may have issued certificates for other purposes, and for nodes that have left the cluster.
These rules use the revocations in the committed configuration.
"""

from attrs import frozen

from nefia.base.streams import PeerCertificate
from nefia.base.text import format_second
from nefia.net.handshake import KeyRejection, Rejection
from nefia.raft.configuration import RevokedKey, RevokedName


@frozen
class Trust:
    """The revocations and the naming rule of a `Configuration`, which documents the fields."""

    revoked_keys: tuple[RevokedKey, ...] = ()
    names_only: bool = False
    revoked_names: tuple[RevokedName, ...] = ()

    def refuse_key(self, shown: PeerCertificate | None) -> Rejection | None:
        """Return a rejection if the certificate's key is revoked. `shown` is None without TLS."""
        if shown is None:
            return None
        revoked = next((each for each in self.revoked_keys if each.key == shown.key), None)
        if revoked is None:
            return None
        message = (
            "this key was revoked when its node was removed: the node needs a new one, from "
            "nefia cluster invite or nefia cert issue"
        )
        return KeyRejection("removed", message, revoked.index, revoked.term)

    def refuse_name(self, node_id: str, shown: PeerCertificate | None) -> Rejection | None:
        """Return a rejection if the certificate is not valid for `node_id`."""
        if shown is None:
            return None
        if node_id in shown.node_ids:
            return self._refuse_revoked_name(node_id, shown)
        if shown.node_ids:
            names = ", ".join(sorted(shown.node_ids))
            why = f"the certificate presented as {node_id} is for {names}"
        elif self.names_only:
            why = (
                f"the certificate presented as {node_id} names no node, which this cluster "
                f"requires since all members' certificates do: give it the URI nefia://{node_id}, "
                "as nefia cert issue does"
            )
        else:
            return None  # A certificate without names is valid for any node.
        return Rejection("tls", why)

    def _refuse_revoked_name(self, node_id: str, shown: PeerCertificate) -> Rejection | None:
        """Check the revocations for `node_id` only. The certificate stays valid for other ids."""
        for revoked in self.revoked_names:
            if revoked.node_id == node_id and shown.began_s < revoked.began_s:
                message = (
                    f"the certificates of {node_id} that began before "
                    f"{format_second(revoked.began_s)} were revoked, and this one began at "
                    f"{format_second(shown.began_s)}: the node needs a new one, from nefia "
                    "cluster invite or nefia cert issue"
                )
                return KeyRejection("removed", message, revoked.index, revoked.term)
        return None

    def refuse(self, node_id: str, shown: PeerCertificate | None) -> Rejection | None:
        return self.refuse_key(shown) or self.refuse_name(node_id, shown)
