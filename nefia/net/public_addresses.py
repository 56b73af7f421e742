"""Keeps a cluster without mTLS away from public addresses, from which anybody could take part."""

from attrs import define

from nefia.base.text import is_public


@define
class PublicAddresses:
    """The rule that a node's connections and datagrams share."""

    are_refused: bool = False

    def allows(self, host: str) -> bool:
        """A name is allowed, so ask again for the address that it has led to."""
        return not (self.are_refused and is_public(host))


def refusal(ip: str, node_id: str) -> str:
    """Say why the node `node_id` has refused this address."""
    return (
        f"{ip} is a public address, which {node_id} refuses without mTLS; use private addresses, "
        "or set up mTLS (docs/operate/certificates.md#public-addresses)"
    )
