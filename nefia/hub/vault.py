"""Replicates secrets so that only the servers can read them.

They are sealed as preshared keys are, by a tunnel's private key. A push and `join` bring that key
to every server but to no witness, no snapshot has it, and a CA rotation leaves it alone. `nefia
tunnel replace-key` keeps the secrets. If the key is just overwritten, they all count as missing, so
keep here only what can be had again.
"""

from typing import Self

from nefia.base.errors import Conflict
from nefia.config.tunnel.wg_quick import TunnelFile
from nefia.hub.hubs import Hubs
from nefia.state.commands import StoreSecret
from nefia.state.records import SealedSecret


class Vault:
    """The leader's access to the secrets. Their names are not secret."""

    def __init__(self, hubs: Hubs, hub: TunnelFile) -> None:
        from nefia.tls.tunnel_keys import SECRETS, Seal  # The import is slow and needs memory.

        self._hubs = hubs
        self._seal = Seal(hub.private_key, SECRETS, hub.former_keys)

    @classmethod
    async def open(cls, hubs: Hubs, service: str) -> Self:
        """Raises Conflict while the private key of the tunnel `service` is not known."""
        await hubs.node.replica.read()
        _, directory = await hubs.find(service)
        if not directory.hub.private_key:
            raise Conflict(
                f"secrets are encrypted with the private key of {service}, which is not known",
                hint="write the PrivateKey into its file; if a hook sets it, start the tunnel",
            )
        return cls(hubs, directory.hub)

    def names(self, prefix: str) -> list[str]:
        names = self._hubs.node.machine.tunnels.of(SealedSecret).records
        return sorted(name for name in names if name.startswith(prefix))

    def get(self, name: str) -> bytes | None:
        sealed = self._sealed(name)
        return self._seal.decrypt(sealed, name) if sealed else None

    async def put(self, name: str, secret: bytes) -> None:
        """Store up to 64 KiB, unless they are stored already. An empty value deletes the secret."""
        sealed = self._seal.encrypt(secret, name) if secret else b""
        if sealed != self._sealed(name):
            await self._hubs.context.commit(StoreSecret(name, sealed), "")

    def _sealed(self, name: str) -> bytes:
        record = self._hubs.node.machine.tunnels.of(SealedSecret).records.get(name)
        return record.sealed if record else b""
