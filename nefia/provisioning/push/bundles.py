"""Stores this node's bundles, and exchanges them with other members.

A *bundle* is one version of `services:` with the services' files, packed for `nefia config push`.
The operator has signed its digest, so it can be fetched from any member. It may hold secrets, so
no witness gets it.
"""

from collections.abc import Callable, Iterable
from functools import partial
from pathlib import Path

import trio

from nefia.base.errors import NefiaError, NotFound, PeerUnreachable, Permission
from nefia.config.push.bundle import MAX_BUNDLE_BYTES, digest_of
from nefia.config.push.history import History
from nefia.config.push.store import PushStore, Version
from nefia.node.node import Node
from nefia.provisioning.clocks_and_io import Surroundings
from nefia.provisioning.push import messages
from nefia.provisioning.push.messages import CHUNK_BYTES, Answer, Fetch

FETCH_SECONDS = 10.0
"""The time limit for one chunk of a bundle."""


class Bundles:
    """The bundles beside `config_path`. `node` raises NefiaError while none runs."""

    def __init__(self, outside: Surroundings, config_path: Path, node: Callable[[], Node]) -> None:
        self.store = PushStore(config_path)
        self.offered: dict[bytes, bytes] = {}
        """The bundles that this node is having checked, by digest. They are not on disk."""
        self._config_path = config_path
        self._node = node
        self._in_thread = outside.in_thread
        self.on_disk = partial(outside.in_thread, limiter=trio.CapacityLimiter(1))
        """Runs one function at a time, even if an earlier caller was cancelled."""

    def history(self) -> History:
        return History(self._config_path, self._node().cluster_id)

    def connected(self) -> list[str]:
        """Return the members to which this node has a connection."""
        node = self._node()
        others = node.configuration.ids - {node.node_id}
        return [peer for peer in sorted(others) if node.certificate_of(peer)]

    def may_lead(self, node_id: str) -> bool:
        """Return whether the member is connected, and is not a witness.

        Both its health report and its certificate must say so, since a compromised witness can lie
        in its report.
        """
        node = self._node()
        report = node.member_health.report_of(node_id)
        certificate = node.certificate_of(node_id)
        return bool(report and report.may_lead and certificate and certificate.gets_files)

    def require_may_lead(self, peer: str) -> None:
        """Raise Permission for a witness, and PeerUnreachable while that is not known yet."""
        if self._node().member_health.report_of(peer) is None:
            raise PeerUnreachable(f"it has no health report of {peer} yet")
        if not self.may_lead(peer):
            raise Permission(f"{peer} is not known to run services, and a witness gets no files")

    async def obtain(self, version: Version, sources: Iterable[str]) -> bytes:
        """Return a bundle that is durable here, fetching it if needed. Raises NefiaError."""
        if data := await self.on_disk(self.stored, version):
            return data
        data = await self.fetch(version, sources)
        await self.on_disk(self.store.keep, version, data)
        return data

    def stored(self, version: Version) -> bytes | None:
        data = self.store.bundle(version)
        return data if data and digest_of(data) == version.digest else None

    async def fetch(self, version: Version, sources: Iterable[str]) -> bytes:
        """Return a bundle from the first source that has it whole. Raises NotFound."""
        if data := self.offered.get(version.digest):
            return data
        reasons = []
        for peer in sources:
            try:
                return await self.fetch_from(peer, version)
            except NefiaError as error:
                reasons.append(f"{peer}: {error.message}")
        raise NotFound(
            f"no reachable member has sent the files ({'; '.join(reasons) or 'none is connected'})",
            hint="start a member that has them, or run nefia config push again",
        )

    async def fetch_from(self, peer: str, version: Version) -> bytes:
        """Fetch a bundle from one member, chunk by chunk.

        Raises NotFound if the member lacks it, Permission if its digest is wrong, and the errors
        of `messages.ask`.
        """
        data = b""
        for offset in range(0, MAX_BUNDLE_BYTES + 1, CHUNK_BYTES):
            request = Fetch(version.number, version.digest, offset)
            chunk = (await messages.ask(self._node(), peer, request, FETCH_SECONDS)).data
            data += chunk
            if len(chunk) < CHUNK_BYTES:
                break
        if await self.on_disk(digest_of, data) != version.digest:
            raise Permission("its files are not those that the operator has signed")
        return data

    async def send(self, peer: str, version: Version, offset: int) -> Answer:
        """Answer a `Fetch`. Raises NotFound and Permission."""
        self.require_may_lead(peer)
        # It does not wait for this node's own installation, which may be running a validator.
        data = self.offered.get(version.digest) or await self._in_thread(self.store.bundle, version)
        if data is None:
            raise NotFound("it does not have them")
        return Answer(data=data[offset:][:CHUNK_BYTES])
