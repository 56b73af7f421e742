"""Admits new machines: the invitations, the port on which they are redeemed, and the addition.

`nefia.tls.invitation` defines the exchange on that port, which is open only while an invitation is.
Once a machine has its certificate, this member polls its address until its daemon runs, and then
adds it as `add-peer` would. A follower forwards the addition, signed with the CA key. Invitations
are saved in the state directory, so that they survive a restart. Neither a token nor a certificate
is handed out before it is saved there and recorded in the cluster's history.
"""

import json
import math
import ssl
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from datetime import UTC, datetime
from functools import partial
from pathlib import Path

import structlog
import trio
from attrs import asdict, define, field, frozen
from trio.abc import Stream

from nefia.api.certificates import Invited
from nefia.api.cluster import AddPeer
from nefia.base.caller import caller_user, set_caller
from nefia.base.clock import LogThrottle
from nefia.base.errors import (
    AlreadyMember,
    Conflict,
    InvalidArgument,
    NefiaError,
    NotLeader,
    Overloaded,
    Permission,
    TLSFailed,
)
from nefia.base.streams import HandshakeLimiter, remote_name
from nefia.base.text import (
    format_address,
    format_second,
    listed,
    parse_address,
    parse_node_id,
    printable,
)
from nefia.config import Config
from nefia.config.files.body import Body
from nefia.config.push.store import Version
from nefia.config.schema.top_level import tls_files
from nefia.node.cluster.invitations import InvitationStep, Use
from nefia.node.cluster.revocation import first_unused_second, has_changed_since
from nefia.node.node import Node
from nefia.provisioning.clocks_and_io import Surroundings
from nefia.provisioning.join_answer import Newcomer, Peer, answer_for
from nefia.tls.certificates import (
    CERTIFICATE_CLOCK_SKEW,
    NODE_LIFETIME,
    KeyPair,
    parse_certificates,
    sign_node,
    untrusted,
)
from nefia.tls.invitation import (
    ANSWER_SECONDS,
    BODY_SECONDS,
    EXCHANGE_SECONDS,
    EXCHANGE_VERSION,
    JOIN,
    MAX_QUESTION_BYTES,
    WELCOME,
    Greeting,
    Token,
    fingerprint_of,
    is_proved,
    prove,
    requested_key,
    vouch_for,
)
from nefia.tls.keystore import CA_KEY, KEY, MODES, write_file
from nefia.tls.openssl import ec, serialization
from nefia.tls.own_ca import key_of, load_ca, read_certificates

FILE_NAME = "invitations.3.json"
FORMAT_2_NAME = "invitations.2.json"
FORMAT_1_NAME = "invitations.json"
"""The name is the format's version. Format 2 lacks `index`, and format 1 also `witness`,
`sealed_key` and `ca`."""
PORTS_ABOVE = 50
"""The invitation port is this far above the Raft port: 9750 for 9700, so that a firewall can
allow it."""
TOKEN_SECONDS = 3600.0
"""How long a token is valid."""
AWAITED_SECONDS = 24 * 3600.0
"""How long this member waits for the daemon of a machine that has its certificate."""
MAX_INVITATIONS = 16
POLL_SECONDS = 1.0
OPEN_SECONDS = 5.0
DRIFT_SECONDS = 7.0
"""Equal edits on all members show as drift until each has read its files again."""
VOUCHED_SECONDS = 300.0
"""How long the leader accepts a signed addition. It allows for clocks that differ."""
REASON = "it was invited"

_log = structlog.get_logger("nefia.invitations")


@define
class Invitation:
    """One invitation. The field names are those of the saved file, and times are UTC seconds."""

    node_id: str
    secret: str = field(repr=False)
    until: float
    """When the token expires."""
    key: str = ""
    """The fingerprint of the key of the machine that has redeemed the token, or empty."""
    address: str = ""
    """That machine's Raft address."""
    user: str = ""
    """The user who created the invitation."""
    began: int = 0
    """When that machine's certificate became valid. Adding the node revokes earlier certificates
    for its id, such as those of an invitation that this one has replaced."""
    witness: bool = False
    sealed_key: str = field(default="", repr=False)
    """The operator key, which only the holder of the whole token can decrypt, or empty."""
    ca: str = ""
    """The fingerprint of the key of the token's CA, or empty if it is not known."""
    index: int | None = None
    """The index of the cluster's configuration at the invitation, if it is known. A later entry
    that adds, removes or revokes the node ends the invitation."""

    def is_expired(self, now: float) -> bool:
        """True once the token has expired and this member has stopped waiting for the machine."""
        return now >= self.until + (AWAITED_SECONDS if self.key else 0.0)

    def is_of(self, replaced_cas: Collection[str]) -> bool:
        """Return whether the token is from one of the CAs that a rotation replaces."""
        if not self.ca:  # Format 1 has saved it, so it is older than any rotation.
            return bool(replaced_cas)
        return self.ca in replaced_cas

    def matches(self, proof: str, *said: bytes) -> bool:
        return is_proved(proof, bytes.fromhex(self.secret), JOIN, *said)


@frozen
class Question:
    """A new machine's signing request in PEM, its Raft address, and its token's proof of both."""

    request: str
    address: str
    proof: str
    takes_body: str = ""
    """A member with 0.11.0 sends large `files:` only if this is not empty."""

    @classmethod
    def parse(cls, line: bytes) -> Question:
        """Parse a line from the new machine. Raises ValueError."""
        raw = untrusted(partial(json.loads, line))
        fields = {"request", "address", "proof"}
        if not isinstance(raw, dict) or raw.keys() - {"takes_body"} != fields:
            raise ValueError("this is not a request to join")
        if not all(isinstance(value, str) for value in raw.values()):
            raise ValueError("the fields of a request to join must be strings")
        parse_address(raw["address"])
        return cls(**raw)


@frozen
class ServerIdentity:
    """This member's TLS identity on the invitation port.

    `leaf` is its certificate in DER, and `presented` the chain from there to the CA in PEM.
    """

    context: ssl.SSLContext
    leaf: bytes
    presented: tuple[str, ...]


class Inviter:
    """Manages the invitations of a daemon with TLS. `node` raises NefiaError while none runs.

    `replaced_cas` returns the CAs that a rotation replaces. Their invitations end, since the new
    machine would be locked out. `in_force` returns the running configuration, and its last push.
    """

    def __init__(
        self,
        outside: Surroundings,
        in_force: Callable[[], tuple[Config, Version]],
        node: Callable[[], Node],
        replaced_cas: Callable[[], Collection[str]] = tuple,
    ) -> None:
        self._outside = outside
        self._replaced_cas = replaced_cas
        self._in_force = in_force
        config, _ = in_force()
        self._config = config
        """Only for the keys that no reload changes."""
        self._node = node
        self._files = tls_files(config.cluster)
        self._path = config.state_dir / FILE_NAME
        self._old_paths = [config.state_dir / name for name in (FORMAT_2_NAME, FORMAT_1_NAME)]
        self._invitations = _read(next(filter(Path.exists, (self._path, *self._old_paths)), None))
        self._forced: set[str] = set()
        """The secrets of the invitations that were made with `force` since the daemon's start."""
        self._one_write = trio.CapacityLimiter(1)
        """Keeps an earlier list from overwriting a later one."""
        self._changed = trio.Event()
        self._address = ""
        """The address of the invitation port, or empty while it is closed."""
        self._handshakes = HandshakeLimiter()
        self._log_throttle = LogThrottle(outside.clock)

    def _now(self) -> float:
        return self._outside.utc().timestamp()

    async def run(self) -> None:
        """Serve invitations until cancelled. No fault of a client or a peer ends it."""
        while True:
            if self._unexpired():
                await self._serve_while_open()
            await self._add_joined_nodes()
            await self._wait_for_change()

    async def invite(
        self, node_id: str, witness: bool = False, sealed_key: str = "", force: bool = False
    ) -> Invited:
        """Create an invitation.

        Raises AlreadyMember, Conflict, InvalidArgument, NoLeader, Overloaded, Permission, and
        TLSFailed without the CA key or a port.
        """
        try:
            parse_node_id(node_id)
        except ValueError as error:
            raise InvalidArgument(str(error)) from None
        self._require_non_member(node_id)
        self._first_second(node_id)  # It refuses an id whose new certificate would be revoked.
        authority = await self._outside.in_thread(self._load_ca)
        if not (witness or force):
            await self._require_no_edits(node_id)
        self._require_room(node_id)
        [certificate] = parse_certificates(authority.certificate)
        token = Token.make(certificate)
        until = self._now() + TOKEN_SECONDS
        invitation = Invitation(node_id, token.secret.hex(), until, user=caller_user())
        invitation.ca = key_of(certificate)
        if invitation.is_of(self._replaced_cas()):
            raise TLSFailed(
                "the CA is being replaced",
                hint="when that has finished, run the command where nefia cert rotate-ca ran",
            )
        invitation.witness = witness
        if force:
            self._forced.add(invitation.secret)
        if not witness:  # A witness never gets the operator key.
            invitation.sealed_key = sealed_key
        step = InvitationStep(node_id, invitation.user, witness)
        invitation.index = await self._node().invitations.record(step)
        self._require_room(node_id)
        replaced = [each for each in self._invitations if each.node_id == node_id]
        self._invitations = [*(e for e in self._invitations if e.node_id != node_id), invitation]
        try:
            await self._save()
        except Permission:  # A restart would bring the replaced token back, so it stays.
            self._invitations = [e for e in self._invitations if e is not invitation] + replaced
            raise
        if any(each.key for each in replaced):
            # Certificates are told apart by the second in which they begin.
            await self._outside.sleep(1.0)
        with self._outside.move_on_after(OPEN_SECONDS):
            while not self._address:
                await self._changed.wait()
        if not self._address:
            raise TLSFailed("no port could be opened for new machines; the log says why")
        _log.info("invited", node_id=node_id, until=format_second(until), port=self._address)
        return Invited(self._address, str(token), format_second(until))

    async def _require_no_edits(self, node_id: str) -> None:
        """The new server would get them, and run other settings after a failover."""
        monitor = self._node().drift_monitor
        with self._outside.move_on_after(DRIFT_SECONDS):
            while monitor.unpushed_edits():
                await self._outside.sleep(POLL_SECONDS)
        if keys := monitor.unpushed_edits():
            raise Conflict(
                f"{node_id} would get the settings of {self._config.node_id}, which differs from "
                f"other members in {listed(keys)}",
                hint="run nefia config push on a node that has the right settings, and try again. "
                f"To hand them on as they are, run nefia cluster invite {node_id} --force",
            )

    def _require_room(self, node_id: str) -> None:
        others = (each for each in self._invitations if each.node_id != node_id)
        unexpired = [each for each in others if not each.is_expired(self._now())]
        if len(unexpired) >= MAX_INVITATIONS:
            raise Overloaded(f"{MAX_INVITATIONS} nodes are invited already; let some of them join")

    def pending(self) -> list[str]:
        """Return the nodes that this member has invited, and that may still be added."""
        return [each.node_id for each in self._current() if not each.is_expired(self._now())]

    def _current(self) -> list[Invitation]:
        """Return the invitations that no CA rotation has ended."""
        replaced = self._replaced_cas() if self._invitations else ()
        return [each for each in self._invitations if not each.is_of(replaced)]

    def _unexpired(self) -> list[Invitation]:
        """Return the unexpired invitations. A used one still answers the same key, in case the
        first answer was lost."""
        return [each for each in self._current() if self._now() < each.until]

    def _require_non_member(self, node_id: str) -> None:
        node = self._node()
        node.replica.require_member()
        if node.configuration.get(node_id) is not None:
            raise AlreadyMember(
                f"{node_id} is a member of this cluster",
                hint=f"choose another id, or remove {node_id} first if its machine is replaced",
            )

    def _first_second(self, node_id: str) -> int:
        """Return the earliest start of an unrevoked certificate for the node.

        Raises Permission if that is so far ahead that no member would accept the certificate.
        """
        node = self._node()
        now = self._now()
        first = first_unused_second(node.configuration, node.machine.history_after(0), node_id)
        if first > now + CERTIFICATE_CLOCK_SKEW.total_seconds():
            raise Permission(
                f"all certificates for {node_id} that begin before {format_second(first)} are "
                f"revoked, and it is only {format_second(now)} on {self._config.node_id}",
                hint="invite the machine under another id. A revocation cannot be undone, even if "
                "a clock was ahead when that id was added or revoked",
            )
        return max(int(now), first)

    def _load_ca(self) -> KeyPair:
        """Load the CA certificate and its key. Raises TLSFailed if this member lacks the key."""
        try:
            return load_ca(self._files)
        except TLSFailed as error:
            raise TLSFailed(
                error.message,
                hint="run the command on the member with the CA key (`ca_key_on` in nefia cluster "
                f"status -o json), or put the key beside tls_ca_file as {CA_KEY}, readable only by "
                "the daemon's user. If it is lost, run nefia cert rotate-ca",
            ) from None

    async def _save(self) -> None:
        """Save the invitations. Raises Permission."""
        content = json.dumps([asdict(each) for each in self._invitations]).encode()

        def write() -> None:
            write_file(self._path, content, MODES[KEY])
            for path in self._old_paths:
                with suppress(OSError):
                    path.unlink()

        try:
            await self._outside.in_thread(write, limiter=self._one_write)
        except Permission as error:
            _log.warning("invitations_not_kept", reason=error.message)
            raise Permission(
                f"{self._config.node_id} cannot save the invitation: {error.message}",
                hint="make room on its disk, or repair it, and run the command again",
            ) from None
        finally:
            self._notify()

    def _notify(self) -> None:
        self._changed.set()
        self._changed = trio.Event()

    # The port.

    async def _serve_while_open(self) -> None:
        """Serve until no token is valid, or a rotation has outdated this member's identity."""
        replaced = self._replaced_cas()
        host, port = parse_address(self._config.cluster.bind_addr)
        try:
            identity = await self._outside.in_thread(self._load_identity)
            listeners, port = await self._outside.listen(host, port + PORTS_ABOVE)
        except (NefiaError, OSError, ValueError) as error:
            await self._expire_all(str(error))
            return
        host = parse_address(self._config.cluster.advertise_addr)[0]
        self._address = format_address(host, port)
        self._notify()
        try:
            async with trio.open_nursery() as nursery:
                serve = partial(self._serve, identity)
                nursery.start_soon(trio.serve_listeners, serve, [*listeners])
                while self._unexpired() and replaced == self._replaced_cas():
                    await self._wait_for_change()
                    await self._add_joined_nodes()
                nursery.cancel_scope.cancel()
        finally:
            self._address = ""
        _log.info("invitations_closed", port=port)

    def _load_identity(self) -> ServerIdentity:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.minimum_version = ssl.TLSVersion.TLSv1_3
        context.num_tickets = 0
        context.load_cert_chain(self._files.cert, self._files.key)
        own = read_certificates(self._files.cert)
        authority = read_certificates(self._files.ca)
        leaf = parse_certificates(own.encode())[0].public_bytes(serialization.Encoding.DER)
        return ServerIdentity(context, leaf, (own, authority))

    async def _serve(self, identity: ServerIdentity, stream: Stream) -> None:
        """Serve one connection. No error that the client causes is raised."""
        remote = remote_name(stream)
        tls = trio.SSLStream(stream, identity.context, server_side=True)
        try:
            with (
                self._outside.move_on_after(EXCHANGE_SECONDS) as scope,
                self._handshakes.entering(scope),
            ):
                try:
                    answer, body = await self._answer(tls, identity, remote, scope)
                except NefiaError as error:
                    self._report("joining_refused", remote, error.message)
                    await _send(tls, {"error": error.to_json()})
                else:
                    await _send(tls, answer)
                    if body:
                        self._allow(scope, BODY_SECONDS)
                        await self._send_body(tls, body)
                await tls.aclose()
        except (trio.BrokenResourceError, trio.ClosedResourceError, OSError, ValueError) as error:
            self._report("joining_ended", remote, printable(str(error)))
        finally:
            await trio.aclose_forcefully(stream)

    def _allow(self, time_limit: trio.CancelScope, seconds: float) -> None:
        clock = self._outside.clock
        clock.move_deadline(time_limit, clock.now() + seconds)

    async def _send_body(self, tls: Stream, body: Body) -> None:
        """Raises ValueError if a file has changed since the answer has described it."""
        await _receive_line(tls)  # The machine has read the answer, and asks for the body.
        pieces = body.pieces()
        try:
            while piece := await self._outside.in_thread(next, pieces, b""):
                await tls.send_all(piece)
        except NefiaError as error:
            raise ValueError(error.message) from None

    def _report(self, event: str, remote: str, reason: str) -> None:
        if self._log_throttle.should_log(reason):
            _log.warning(event, remote=remote, reason=reason)

    async def _answer(
        self, tls: Stream, identity: ServerIdentity, remote: str, time_limit: trio.CancelScope
    ) -> tuple[Mapping[str, object], Body | None]:
        """Redeem a token. Raises NefiaError for an invalid token, and ValueError for garbage."""
        port = parse_address(self._config.cluster.advertise_addr)[1]
        greeting = Greeting(
            version=EXCHANGE_VERSION, presented=identity.presented, port=port, sends_body=True
        )
        await _send(tls, greeting)
        question = Question.parse(await _receive_line(tls))
        said = (identity.leaf, question.request.encode(), question.address.encode())
        invitation = next(
            (each for each in self._unexpired() if each.matches(question.proof, *said)), None
        )
        if invitation is None:
            # Attempts are not limited. Nobody guesses 128 bits, and a limit would let a stranger
            # cancel the invitations of others.
            raise Permission(
                "this token is not valid here: it has expired or been used, "
                "or it or its CA was replaced",
                hint="run nefia cluster invite again, and use the line that it prints",
            )
        key = requested_key(question.request.encode())
        if invitation.key not in ("", fingerprint_of(key)):
            raise Permission(
                "this invitation has been used already, by another machine or for another key",
                hint="invite it again. If you know of no other machine, the token has leaked: "
                f"remove {invitation.node_id} if it has become a member",
            )
        self._allow(time_limit, ANSWER_SECONDS)
        text, body = await self._redeem(invitation, key, question.address, remote)
        secret = bytes.fromhex(invitation.secret)
        return {"answer": text, "proof": prove(secret, WELCOME, *said, text.encode())}, body

    async def _redeem(
        self, invitation: Invitation, key: ec.EllipticCurvePublicKey, address: str, remote: str
    ) -> tuple[str, Body | None]:
        """Return what the new machine needs: JSON, and perhaps a body. Raises NefiaError."""
        node = self._node()
        node_id = invitation.node_id
        self._require_non_member(node_id)
        first = self._first_second(node_id)
        began = invitation.began or first
        use = Use(remote.rpartition(":")[0] or remote, address, began, invitation.index)
        # Bind the token to this key before the first checkpoint, so that no second key can use it.
        invitation.key = fingerprint_of(key)
        invitation.address = address
        invitation.began = began
        await self._save()
        if not (invitation.witness or invitation.secret in self._forced):
            await self._require_no_edits(node_id)
        await node.invitations.record(
            InvitationStep(node_id, invitation.user, invitation.witness, use)
        )
        certificate = await self._outside.in_thread(self._certify, invitation, key)
        make = partial(
            answer_for,
            Newcomer(node_id, address, invitation.witness),
            *self._in_force(),
            cluster_id=node.cluster_id,
            peers=[Peer(each.id, each.address) for each in node.configuration.members],
            certificate=certificate,
            sealed_key=invitation.sealed_key,
        )

        def pack() -> tuple[str, Body | None]:
            answer = make()
            return answer.encode(), answer.body()

        packed = await self._outside.in_thread(pack)
        _log.info("certificate_issued", node_id=node_id, key=invitation.key)
        return packed

    def _certify(self, invitation: Invitation, key: ec.EllipticCurvePublicKey) -> bytes:
        began = datetime.fromtimestamp(invitation.began, UTC)
        return sign_node(
            self._load_ca(),
            invitation.node_id,
            key,
            NODE_LIFETIME,
            began,
            is_witness=invitation.witness,
        )

    async def _expire_all(self, reason: str) -> None:
        """Expire all tokens. Machines that already have a certificate are still added."""
        _log.error("invitations_ended", reason=reason)
        for each in self._unexpired():
            each.until = self._now()
        with suppress(Permission):
            await self._save()

    # Adding the machines that have a certificate.

    async def _add_joined_nodes(self) -> None:
        """Add the machines whose daemons run, and drop the invitations that are used or expired."""
        for each in [*self._invitations]:
            try:
                if self._has_ended(each):
                    await self._forget(each)
                elif each.key:
                    set_caller(each.user)
                    if await self._add(each.node_id, each.address, each.began):
                        await self._forget(each)  # It may be removed before the next poll.
            except NefiaError as error:
                _log.debug("not_added_yet", node_id=each.node_id, reason=error.message)

    def _has_ended(self, invitation: Invitation) -> bool:
        node = self._node()
        node_id = invitation.node_id
        members = node.configuration
        history = node.machine.history_after(0)
        return (
            node_id not in self.pending()
            or node_id in members.ids
            or has_changed_since(members, history, node_id, invitation.index)
        )

    async def _forget(self, invitation: Invitation) -> None:
        self._invitations = [each for each in self._invitations if each is not invitation]
        with suppress(Permission):  # After a restart, the same reason ends it again.
            await self._save()

    async def _wait_for_change(self) -> None:
        with self._outside.move_on_after(POLL_SECONDS if self._invitations else math.inf):
            await self._changed.wait()

    async def _add(self, node_id: str, address: str, began: int) -> bool:
        """Add the node, and return whether it is now a member. Raises NefiaError."""
        node = self._node()
        welcome = await node.prober.look(address, node_id, POLL_SECONDS)
        if welcome.cluster_id not in ("", node.cluster_id):  # A removed node still has our id.
            _log.warning("invited_node_has_a_cluster", node_id=node_id, cluster=welcome.cluster_id)
            return False
        try:
            await node.membership.add(
                node_id, address, wait=False, first_second=began, reason=REASON
            )
        except NotLeader:
            proof = await self._outside.in_thread(
                self._vouch, node.cluster_id, node_id, address, began
            )
            await node.forwarder.ask_leader(
                AddPeer(
                    node_id,
                    address,
                    wait=False,
                    invitation=proof,
                    first_second=began,
                    reason=REASON,
                )
            )
        _log.info("invited_node_added", node_id=node_id, address=address)
        return True

    def _vouch(self, cluster_id: str, node_id: str, address: str, began: int) -> str:
        return vouch_for(
            self._load_ca(),
            cluster_id=cluster_id,
            node_id=node_id,
            address=address,
            first_second=began,
            until=self._now() + VOUCHED_SECONDS,
        )


def _read(path: Path | None) -> list[Invitation]:
    """Load the saved invitations. A missing or invalid file counts as empty."""
    try:
        return [Invitation(**each) for each in json.loads(path.read_bytes())] if path else []
    except (OSError, ValueError, TypeError) as error:
        _log.warning("invitations_forgotten", path=str(path), reason=str(error))
        return []


async def _send(tls: Stream, message: Mapping[str, object]) -> None:
    await tls.send_all(json.dumps(message).encode() + b"\n")


async def _receive_line(tls: Stream) -> bytes:
    """Read one line. Raises ValueError if it is too long or the connection ends."""
    line = b""
    while not line.endswith(b"\n"):
        data = await tls.receive_some(MAX_QUESTION_BYTES)
        line += data
        if not data or len(line) > MAX_QUESTION_BYTES:
            raise ValueError("the request to join is incomplete or too long")
    return line
