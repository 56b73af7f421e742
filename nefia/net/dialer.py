"""The dialling side: handshakes and probes."""

from contextlib import suppress

from trio.abc import Stream

from nefia.api.status import NOTHING_LISTENS
from nefia.base.errors import NewerFormat, PeerUnreachable, TLSFailed
from nefia.base.feature_levels import OLDEST_LEVEL
from nefia.base.streams import certificate_of, remote_ip, split_address, tls_failure, without_tls
from nefia.net import public_addresses
from nefia.net.channel import (
    MAX_FRAME_BYTES,
    MAX_HELLO_BYTES,
    MAX_WELCOME_BYTES,
    Channel,
    Disconnected,
    FrameKind,
)
from nefia.net.handshake import (
    LOOK,
    ONLY_WELCOME,
    PROBE,
    RAFT,
    ClusterClaim,
    ClusterView,
    Hello,
    LocalIdentity,
    PeerTooOld,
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
from nefia.net.interfaces import DialContext
from nefia.state.codec import Malformed

_REFUSED = (
    "start that node's daemon; if it runs, nefia why there says whether it listens at "
    "another address, and otherwise a firewall rejects the connection"
)


class PeerRefused(PeerUnreachable):
    """The host refused the connection: nothing listens at that address."""


class PeerBusy(PeerUnreachable):
    """The request has waited in vain for its turn, so it was not sent."""

    def __init__(self, peer: str) -> None:
        super().__init__(f"{peer} is busy with other requests of this node")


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
    public = context.public_addresses
    with context.clock.deadline_scope(deadline):
        try:
            host, _ = split_address(address)
            if not public.allows(host):
                raise _is_public(host, hello)
            stream = await context.network.dial(address)
        except ConnectionRefusedError as error:
            raise PeerRefused(f"{address}: {NOTHING_LISTENS}", hint=_REFUSED) from error
        except OSError as error:
            raise PeerUnreachable(f"{address}: {error.strerror or error}") from error
        max_bytes = MAX_WELCOME_BYTES if hello.purpose in ONLY_WELCOME else MAX_HELLO_BYTES
        channel = Channel(stream, context.clock, max_bytes)
        try:
            ip = _ip_of(stream, address)  # The host may be a name.
            if not public.allows(ip):
                raise _is_public(ip, hello)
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


def _ip_of(stream: Stream, address: str) -> str:
    try:
        return remote_ip(stream)
    except OSError as error:
        raise PeerUnreachable(f"{address} ended the connection: {error.strerror}") from error


def _is_public(ip: str, hello: Hello) -> PeerUnreachable:
    return PeerUnreachable(public_addresses.refusal(ip, hello.node_id))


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
            raise PeerUnreachable(
                f"{address} does not answer as a nefia node: it sent a handshake request instead "
                "of a reply"
            )
        case Welcome():
            if refusal := check_welcome(answer, hello):
                raise error_of(refusal, address)
            if answer.features < OLDEST_LEVEL and hello.purpose != LOOK:
                raise PeerTooOld(answer, hello.node_id)
    if hello.purpose != RAFT:  # On a lane, only small frames come back.
        channel.set_limit(MAX_FRAME_BYTES)
        channel.prepare_for_bulk()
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
