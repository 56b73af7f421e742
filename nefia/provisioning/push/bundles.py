"""Stores this node's bundles, and exchanges them with other members.

A *bundle* is one version of `services:` with the services' files, packed for `nefia config push`.
The operator has signed its digest, so it can be fetched from any member. It may hold secrets, so
no witness gets it.
"""

from collections import deque
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from pathlib import Path

import trio

from nefia.base.errors import NefiaError, NotFound, PeerUnreachable, Permission
from nefia.config.files.body import Body
from nefia.config.push.bodies import BodyName, body_named_by
from nefia.config.push.bundle import MAX_BUNDLE_BYTES, Bundle, digest_of
from nefia.config.push.history import History
from nefia.config.push.store import PushStore, Version
from nefia.node.node import Node
from nefia.provisioning.clocks_and_io import Surroundings
from nefia.provisioning.push import messages
from nefia.provisioning.push.messages import CHUNK_BYTES, UNREACHABLE, Answer, Fetch, FetchBody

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
        self._one_body = trio.Lock()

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
        node = self._node()
        if self.may_lead(peer):
            return
        if node.member_health.report_of(peer) is None:
            raise PeerUnreachable(f"it has no health report of {peer} yet")
        if peer != node.node_id and peer not in node.member_health.connected():
            raise PeerUnreachable(f"it has lost its connection to {peer}")
        raise Permission(f"{peer} is not known to run services, and a witness gets no files")

    async def obtain(self, version: Version, sources: Iterable[str]) -> bytes:
        """Return a bundle that is durable here, fetching it if needed. Raises NefiaError."""
        if data := await self.whole(version):
            return data
        data = await self.fetch(version, sources)
        await self.on_disk(self.store.keep, version, data)
        return data

    async def whole(self, version: Version) -> bytes | None:
        """Return a bundle if it is stored here, with its body. Raises NefiaError."""
        data = await self.on_disk(self.stored, version)
        return data if data and not await self._lacking_body(data) else None

    def stored(self, version: Version) -> bytes | None:
        data = self.store.bundle(version)
        return data if data and digest_of(data) == version.digest else None

    async def fetch(self, version: Version, sources: Iterable[str]) -> bytes:
        """Return a bundle from the first source that has it whole, and store its body.

        Raises NotFound, or PeerUnreachable if no source has answered. A member that is too slow
        for the check of a push thus counts as one that is down, and does not refuse the push.
        """
        if data := self.offered.get(version.digest):
            return data
        errors: dict[str, NefiaError] = {}
        for peer in sources:
            try:
                data = await self.fetch_from(peer, version)
                await self.fetch_body_from(peer, data)
            except NefiaError as error:
                errors[peer] = error
            else:
                return data
        reasons = [f"{peer}: {error.message}" for peer, error in errors.items()]
        are_silent = errors and all(isinstance(each, UNREACHABLE) for each in errors.values())
        raise (PeerUnreachable if are_silent else NotFound)(
            f"no reachable member has sent the files ({'; '.join(reasons) or 'none is connected'})",
            hint="start a member that has them, or run nefia config push again",
        )

    async def fetch_from(self, peer: str, version: Version) -> bytes:
        """Fetch a bundle from one member, chunk by chunk, but not its body.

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

    async def fetch_body_from(self, peer: str, data: bytes) -> None:
        """Store the body of a bundle, if it has one that is not here. Raises like `fetch_from`."""
        if not body_named_by(data):
            return
        bodies = self.store.bodies
        async with self._one_body:
            if (body := await self._lacking_body(data)) is None:
                return
            unfinished = await self._in_thread(bodies.begin, body)
            try:
                await self._fill(unfinished, body, peer)
                await self._in_thread(bodies.finish, unfinished, body)
            except NefiaError:  # After a cancellation, `Bodies.sweep` deletes it.
                with suppress(NefiaError):
                    await self._in_thread(unfinished.unlink)
                raise

    async def _fill(self, unfinished: Path, body: Body, peer: str) -> None:
        """Write a body. What the installed version has too is copied here, and not fetched."""
        bodies = self.store.bodies
        installed = await self._in_thread(self._installed_body)
        shared = deque(await self._in_thread(body.shared_with, installed) if installed else ())
        size = 0
        while size < body.size:
            if installed and shared and shared[0].start <= size:
                size = await self._in_thread(bodies.extend_from, unfinished, installed, shared)
                continue
            request = FetchBody(body.name, size)
            piece = (await messages.ask(self._node(), peer, request, FETCH_SECONDS)).data
            if len(piece) < min(CHUNK_BYTES, body.size - size):
                raise NotFound("it has only a part of them")
            await self._in_thread(bodies.extend, unfinished, piece)
            size += len(piece)

    def _installed_body(self) -> Body | None:
        """Return the body of the installed version, if that has one, and it is whole."""
        data = self.stored(self.store.installed())
        body = Bundle.decode(data).body() if data else None
        return body if body and self.store.bodies.has(body) else None

    async def _lacking_body(self, data: bytes) -> Body | None:
        def lacking(name: BodyName) -> Body | None:
            if self.store.bodies.was_verified(name.digest):  # That spares the decoding.
                return None
            body = Bundle.decode(data).body()
            return None if body is None or self.store.bodies.has(body) else body

        name = body_named_by(data)
        return await self._in_thread(lacking, name) if name else None

    async def send_body(self, peer: str, name: bytes, offset: int) -> Answer:
        """Answer a `FetchBody`. Raises NotFound and Permission."""
        self.require_may_lead(peer)
        piece = await self._in_thread(self.store.bodies.piece, name, offset)
        if piece is None:
            raise NotFound("it does not have them")
        return Answer(data=piece)

    async def send(self, peer: str, version: Version, offset: int) -> Answer:
        """Answer a `Fetch`. Raises NotFound and Permission."""
        self.require_may_lead(peer)
        # It does not wait for this node's own installation, which may be running a validator.
        data = self.offered.get(version.digest) or await self._in_thread(self.store.bundle, version)
        if data is None:
            raise NotFound("it does not have them")
        return Answer(data=data[offset : offset + CHUNK_BYTES])
