"""The dialling side: handshakes, probes and single requests."""

from __future__ import annotations

from contextlib import suppress

import trio

from nefia.base.errors import NewerFormat, OutcomeUnknown, PeerUnreachable, TLSFailed, TooLarge
from nefia.base.streams import certificate_of, tls_failure, without_tls
from nefia.net.channel import (
    MAX_ASK_BYTES,
    MAX_FRAME_BYTES,
    MAX_HELLO_BYTES,
    MAX_WELCOME_BYTES,
    Channel,
    Disconnected,
    FrameKind,
)
from nefia.net.handshake import (
    ASK,
    LOOK,
    ONLY_WELCOME,
    PROBE,
    RAFT,
    WAIT,
    ClusterClaim,
    ClusterView,
    Hello,
    LocalIdentity,
    PlaintextRejection,
    Rejection,
    UnverifiedClaim,
    VersionMismatch,
    Welcome,
    check_welcome,
    decode,
    encode,
    error_of,
)
from nefia.net.interfaces import DialContext, MeshContext, PeerTarget
from nefia.state.codec import Malformed

MAX_REQUEST_BYTES = MAX_ASK_BYTES - 1


class PeerRefused(PeerUnreachable):
    """The host refused the connection: nothing listens at that address."""


class PeerBusy(PeerUnreachable):
    """The request has waited in vain for its turn, so no connection was tried."""


def hello_to(
    me: LocalIdentity, purpose: str, expected_id: str, expected_instance: str = "", lane: int = 0
) -> Hello:
    return Hello(
        purpose=purpose,
        node_id=me.node_id,
        instance_id=me.instance_id,
        cluster_id=me.cluster_id,
        incarnation=me.incarnation,
        expected_id=expected_id,
        expected_instance=expected_instance,
        lane=lane,
        address=me.address,
        lineage=me.lineage,
    )


async def reach(
    context: DialContext, address: str, hello: Hello, deadline: float
) -> tuple[Channel, Welcome]:
    """Connect and complete the handshake. The caller closes the channel.

    Raises PeerUnreachable (PeerRefused if nothing listens), OtherNode, OtherCluster, NewerFormat
    and TLSFailed. Each message names `address`.
    """
    began = context.clock.now()
    with context.clock.deadline_scope(deadline):
        try:
            stream = await context.network.dial(address)
        except ConnectionRefusedError as error:
            raise PeerRefused(f"{address}: nothing listens there") from error
        except OSError as error:
            raise PeerUnreachable(f"{address}: {error.strerror or error}") from error
        max_bytes = MAX_WELCOME_BYTES if hello.purpose in ONLY_WELCOME else MAX_HELLO_BYTES
        channel = Channel(stream, context.clock, max_bytes)
        try:
            trust = context.trust()
            # Check the certificate before believing anything, including this node's removal.
            _require(trust.refuse_key(channel.certificate), address)
            if hello.expected_id:
                _require(trust.refuse_name(hello.expected_id, channel.certificate), address)
            welcome = await _handshake(channel, hello, address)
            # Check again: the peer may have been revoked while it delayed its answer.
            _require(context.trust().refuse(welcome.node_id, channel.certificate), address)
            return channel, welcome
        except BaseException:
            await channel.close()
            raise
    seconds = context.clock.now() - began
    raise PeerUnreachable(f"{address} did not answer within {seconds:.1f} s")


def _require(refusal: Rejection | None, address: str) -> None:
    """Raise TLSFailed if this node refuses the peer."""
    if refusal is not None:
        raise TLSFailed(f"{address}: {refusal.message}")


async def _handshake(channel: Channel, hello: Hello, address: str) -> Welcome:
    try:
        await channel.send(FrameKind.HANDSHAKE, encode(hello))
        frame = await channel.receive_one()
        answer = decode(frame.body)
    except VersionMismatch as error:
        raise NewerFormat(f"{address}: {error}") from error
    except Malformed as error:
        raise PeerUnreachable(f"{address} does not answer as a nefia node: {error}") from error
    except Disconnected as error:
        if why := tls_failure(error):
            raise TLSFailed(f"{address}: {why}") from error
        raise PeerUnreachable(f"{address} ended the connection: {error}") from error
    match answer:
        case Rejection():
            raise error_of(answer, address)
        case Hello():
            raise PeerUnreachable(f"{address} does not answer as a nefia node: it says hello too")
        case Welcome():
            if refusal := check_welcome(answer, hello):
                raise error_of(refusal, address)
    if hello.purpose != RAFT:  # On a lane, only small frames come back.
        channel.set_limit(MAX_FRAME_BYTES)
    return answer


async def probe(
    context: DialContext, address: str, expected_id: str, timeout_seconds: float
) -> Welcome:
    """Return the welcome of the node at `address`. Raises like `reach`."""
    return await _welcome_only(context, PROBE, address, expected_id, timeout_seconds)


async def look(
    context: DialContext, address: str, expected_id: str, timeout_seconds: float
) -> Welcome:
    """Like `probe`, but the node answers whatever its cluster and data directory.

    Raises UnverifiedClaim if TLS fails and the node describes its cluster in plaintext. The two
    sides may have different CAs, or only one of them may use TLS.
    """
    deadline = context.clock.now() + timeout_seconds
    try:
        return await _welcome_only(context, LOOK, address, expected_id, timeout_seconds)
    except (TLSFailed, PeerUnreachable) as error:
        if isinstance(error, TLSFailed) or certificate_of(context.network):
            with context.clock.deadline_scope(deadline), suppress(OSError, Disconnected, Malformed):
                raise UnverifiedClaim(
                    error, await _ask_in_plaintext(context, address, expected_id)
                ) from error
        raise


async def _ask_in_plaintext(context: DialContext, address: str, expected_id: str) -> ClusterClaim:
    """Return the claim that the node tells anybody, revealing only this node's id to it.

    Raises OSError, Disconnected and Malformed.
    """
    stream = await without_tls(context.network).dial(address)
    channel = Channel(stream, context.clock, MAX_WELCOME_BYTES)
    hello = Hello(
        purpose=LOOK,
        node_id=context.local().node_id,
        instance_id="",
        cluster_id="",
        incarnation="",
        expected_id=expected_id,
    )
    try:
        await channel.send(FrameKind.HANDSHAKE, encode(hello))
        match decode((await channel.receive_one()).body):
            case PlaintextRejection(claim=claim):
                return claim
            case Welcome(cluster_id=cluster_id, view=ClusterView() as view):
                return ClusterClaim.of(cluster_id, view)
        raise Malformed("it does not name its cluster")
    finally:
        await channel.close()


async def _welcome_only(
    context: DialContext, purpose: str, address: str, expected_id: str, timeout_seconds: float
) -> Welcome:
    hello = hello_to(context.local(), purpose, expected_id)
    deadline = context.clock.now() + timeout_seconds
    channel, welcome = await reach(context, address, hello, deadline)
    await channel.close()
    return welcome


async def ask(
    context: MeshContext,
    peer: str,
    target: PeerTarget,
    request: bytes,
    timeout_seconds: float,
    *,
    turns: trio.Semaphore,
    waits: bool,
) -> bytes:
    """Send `request` on a new connection and return the answer.

    `turns` limits the concurrent requests to this peer. A long-polling request (`waits`) releases
    its turn after the handshake.

    Raises TooLarge or like `reach` if the request was not sent, and OutcomeUnknown once it may have
    arrived.
    """
    if len(request) > MAX_REQUEST_BYTES:
        raise TooLarge(
            f"a request of {len(request)} bytes; at most {MAX_REQUEST_BYTES} can be sent"
        )
    deadline = context.clock.now() + timeout_seconds
    hello = hello_to(context.local(), WAIT if waits else ASK, peer, target.instance)
    with context.clock.deadline_scope(deadline) as queueing:
        await turns.acquire()
    if queueing.cancelled_caught:
        raise PeerBusy(f"{peer} is busy with other requests of this node")
    try:
        channel, _ = await reach(context, target.address, hello, deadline)
        if not waits:
            return await _exchange(context, peer, channel, request, timeout_seconds, deadline)
    finally:
        turns.release()
    return await _exchange(context, peer, channel, request, timeout_seconds, deadline)


async def _exchange(
    context: MeshContext,
    peer: str,
    channel: Channel,
    request: bytes,
    timeout_seconds: float,
    deadline: float,
) -> bytes:
    """Send the request, read the answer and close the channel. Raises OutcomeUnknown."""
    end: Exception | str = f"no answer within {timeout_seconds:g} s"
    try:
        with context.clock.deadline_scope(deadline):
            await channel.send(FrameKind.REQUEST, request)
            frame = await channel.receive_one()
            if frame.kind is FrameKind.ANSWER:
                return frame.body
            end = f"a {frame.kind.name} frame came in place of the answer"
    except (Disconnected, Malformed) as error:
        end = error
    finally:
        await channel.close()
    raise OutcomeUnknown(f"{peer} was sent the request, but its answer did not come: {end}")
