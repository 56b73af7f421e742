"""Which members have the CA key, and so whether a removal loses it."""

from collections.abc import Collection

from attrs import frozen

from nefia.api.cluster import RemovePeer
from nefia.api.losses import Loss, LossCode

_CONSEQUENCE = "and without it no certificate is renewed and no node can be invited"


@frozen
class KeyHolders:
    """The members' answers at one moment. By default there is no CA key, as without TLS."""

    members: frozenset[str] = frozenset()
    """The members that have the key."""
    silent: frozenset[str] = frozenset()
    """The members that have not answered."""
    is_key_expected: bool = False
    """False if the key has always been kept offline."""

    def avoidable_losses(self, removal: RemovePeer, ids: Collection[str]) -> list[Loss]:
        """The key of a dead or stolen machine cannot be saved, so its removal is never held up."""
        if removal.id not in self.members or removal.revoke:
            return []
        return self.losses_without(removal.id, ids)

    def losses_without(self, leaving: str, ids: Collection[str]) -> list[Loss]:
        """Return what is lost, or may be lost, if `leaving` is removed from the members `ids`."""
        staying = {*ids} - {leaving}
        if staying & self.members:
            return []
        if leaving in self.members:
            who = "member that answers and has" if staying & self.silent else "member with"
            return [
                Loss(
                    LossCode.ONLY_CA_KEY.value,
                    f"{leaving} is the only {who} the CA key, {_CONSEQUENCE}",
                    f"copy cluster-ca-key.pem from {leaving} or from a backup to another member, "
                    "or run nefia cert rotate-ca on another member",
                )
            ]
        if leaving in self.silent and self.is_key_expected:
            return [
                Loss(
                    LossCode.ONLY_CA_KEY.value,
                    f"no member that answers has the CA key, so {leaving} may have the only one, "
                    + _CONSEQUENCE,
                    "copy cluster-ca-key.pem from a backup to another member, or run nefia cert "
                    "rotate-ca",
                )
            ]
        return []
