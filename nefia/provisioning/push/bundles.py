"""Stores this node's bundles, and exchanges them with other members.

A *bundle* is one version of `services:` with the services' files, packed for `nefia config push`.
The operator has signed its digest, so it can be fetched from any member. It may hold secrets, so
no witness gets it.
"""

from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path

import trio

from nefia.base.errors import InvalidArgument, NefiaError, NotFound, PeerUnreachable, Permission
from nefia.config.files.body import Body, Stretch
from nefia.config.files.stamps import Brief
from nefia.config.push.bundle import MAX_BUNDLE_BYTES, Bundle, digest_of
from nefia.config.push.content_store import Intake, body_named_by
from nefia.config.push.history import History
from nefia.config.push.store import PushStore, Version
from nefia.node.node import Node
from nefia.provisioning.clocks_and_io import Surroundings
from nefia.provisioning.push import messages
from nefia.provisioning.push.messages import (
    CHUNK_BYTES,
    MAX_STRETCHES,
    UNREACHABLE,
    Answer,
    Fetch,
    FetchBody,
    FetchStretches,
)

FETCH_SECONDS = 10.0
"""The time limit for one chunk of a bundle."""

_sent = Brief[Body](most=2)
"""The bodies of which other members fetch parts."""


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
        self._last_fetched: dict[bytes, bytes] = {}
        """One bundle by its digest. A push has it checked, and then asks for it to be stored."""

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
        self._last_fetched = {}
        # A sweep may have deleted the contents before the stored bundle named them.
        if not await self._has_body_of(data):
            raise NotFound("another push has displaced its files", hint="run the command again")
        return data

    async def whole(self, version: Version) -> bytes | None:
        """Return a bundle if it is stored here, with its body. Raises NefiaError."""
        data = await self.on_disk(self.stored, version)
        return data if data and await self._has_body_of(data) else None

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
        checked = self._last_fetched.get(version.digest)
        errors: dict[str, NefiaError] = {}
        for peer in sources:
            try:
                data = checked or await self.fetch_from(peer, version)
                await self.fetch_body_from(peer, data)
            except NefiaError as error:
                errors[peer] = error
            else:
                self._last_fetched = {version.digest: data}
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
        """Store the contents of a bundle's body that are not here. Raises like `fetch_from`."""
        async with self._one_body:
            if await self._has_body_of(data):
                return
            body = await self._in_thread(_body_of, data)
            intake = await self._in_thread(self.store.contents.begin, body)
            try:
                while intake.wanted:
                    stretches = await self._in_thread(_next_stretches, body, intake)
                    piece = await self._ask_for(peer, body.name, stretches)
                    if not piece:
                        raise NotFound("it has only a part of them")
                    await self._in_thread(intake.write, piece)
                await self._in_thread(intake.finish)
            finally:
                await self._in_thread(intake.discard)

    async def _ask_for(self, peer: str, name: bytes, stretches: Sequence[Stretch]) -> bytes:
        """Return the stretches of a body one after the other, or only the beginning of that."""
        node = self._node()
        if node.calls.knows(peer, messages.CALLS[FetchStretches]):
            request = FetchStretches(name, tuple(stretches))
            return (await messages.ask(node, peer, request, FETCH_SECONDS)).data
        first = stretches[0][0]
        chunk = (await messages.ask(node, peer, FetchBody(name, first), FETCH_SECONDS)).data
        return b"".join(chunk[start - first : end - first] for start, end in stretches)

    async def _has_body_of(self, data: bytes) -> bool:
        name = body_named_by(data)
        return name is None or await self._in_thread(self.store.contents.has, name.digest)

    async def scrub(self, data: bytes | None) -> None:
        """After a failure with this bundle, delete its corrupt contents, so that a retry works."""
        if data and body_named_by(data):
            with suppress(NefiaError):
                await self._in_thread(lambda: self.store.contents.scrub(_body_of(data)))

    async def send_body(self, peer: str, name: bytes, stretches: Sequence[Stretch]) -> Answer:
        """Answer a request for parts of a body. Raises NefiaError."""
        self.require_may_lead(peer)
        if sum(max(end - start, 0) for start, end in stretches) > CHUNK_BYTES:
            raise InvalidArgument("that is more than one chunk")
        offered = [
            it for it in self.offered.values() if (of := body_named_by(it)) and of.digest == name
        ]
        contents = self.store.contents

        def located() -> Body:
            data = offered[0] if offered else self.store.with_body(name)
            if data is None:
                raise NotFound("it does not have them")
            return Body(contents.located(_body_of(data)))

        def read() -> bytes:
            return _sent.get(name, contents.place_of(name), located).read(stretches)

        return Answer(data=await self._in_thread(read))

    async def send(self, peer: str, version: Version, offset: int) -> Answer:
        """Answer a `Fetch`. Raises NotFound and Permission."""
        self.require_may_lead(peer)
        # It does not wait for this node's own installation, which may be running a validator.
        data = self.offered.get(version.digest) or await self._in_thread(self.store.bundle, version)
        if data is None:
            raise NotFound("it does not have them")
        return Answer(data=data[offset : offset + CHUNK_BYTES])


def _body_of(data: bytes) -> Body:
    return Body(Bundle.decode(data).file_sets)


def _next_stretches(body: Body, intake: Intake) -> list[Stretch]:
    """Return where the next chunk of what an intake wants lies in the body."""
    found: list[Stretch] = []
    room = CHUNK_BYTES
    written = intake.offset
    for digest in intake.wanted:
        start = body.offsets[digest] + written
        count = min(len(body.contents[digest]) - written, room)
        if found and found[-1][1] == start:
            found[-1] = found[-1][0], start + count
        else:
            found.append((start, start + count))
        room -= count
        written = 0
        if room == 0 or len(found) == MAX_STRETCHES:
            break
    return found
