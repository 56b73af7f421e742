"""How a member lets a new machine in (SPEC 2): the invitations, the port that answers them, and the
addition of who has come.

What is said on that port is in `nefia.tls.invitation`. The port is open only while an invitation
is. Who has got a certificate is looked for at its address until its daemon runs, and then added as
`add-peer` would; a member that does not lead passes that on, with a signature of the authority.
Invitations outlive the daemon in a file of its state directory.
"""

from __future__ import annotations

import json
import math
import os
import ssl
import stat
import time
from base64 import b64encode
from collections.abc import Callable
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import Any

import structlog
import trio
from attrs import asdict, define, field, frozen

from nefia.base.caller import now_asks, user_who_asks
from nefia.base.clock import LogThrottle, TrioNodeClock
from nefia.base.errors import (
    AlreadyMember,
    InvalidArgument,
    NefiaError,
    NotLeader,
    Overloaded,
    Permission,
    TLSFailed,
)
from nefia.base.streams import HandshakeLimiter, remote_name
from nefia.base.text import format_address, format_second, parse_address, parse_node_id, printable
from nefia.config import Config, load
from nefia.config.parsing.reader import yaml_text
from nefia.config.parsing.writer import shared_part
from nefia.config.schema.top_level import tls_files
from nefia.node.node import Node
from nefia.tls.certificates import NODE_LIFETIME, KeyPair, in_pem, private_key, sign_node, untrusted
from nefia.tls.invitation import (
    EXCHANGE_SECONDS,
    EXCHANGE_VERSION,
    JOIN,
    MAX_QUESTION_BYTES,
    WELCOME,
    Token,
    fingerprint_of,
    is_proved,
    prove,
    requested_key,
    vouch_for,
)
from nefia.tls.keystore import CA_KEY, KEY, MODES, read_file, read_secret, write_file
from nefia.tls.openssl import ec, serialization

FILE_NAME = "invitations.json"
"""The name is the version: another format needs another name, such as `invitations.2.json`."""
PORTS_ABOVE = 50
"""New machines are answered so far above the cluster's own port: 9750 for 9700."""
GOOD_SECONDS = 3600.0
"""How long a token is."""
AWAITED_SECONDS = 24 * 3600.0
"""How long a machine that has its certificate is looked for, until its daemon runs."""
MAX_INVITATIONS = 16
MAX_HANDED_BYTES = 8 * 1024 * 1024
"""Of the files that services name, all together."""
LOOK_SECONDS = 1.0
OPEN_SECONDS = 5.0
VOUCHED_SECONDS = 300.0
"""For how long a leader believes that a node was invited; the clocks of members may differ."""

_log = structlog.get_logger("nefia.invitations")
_in_thread = partial(trio.to_thread.run_sync, abandon_on_cancel=True)
"""So that a disk that hangs costs neither the lease nor a stop."""


@define
class Invitation:
    """`key` and `address` are those of the machine that has come, `user` is who invited it.

    `began`: since when its certificate is valid. Whoever has an earlier one for the same id, by an
    invitation that this one replaces, is locked out by the addition. Times in UTC seconds.
    """

    node_id: str
    secret: str = field(repr=False)
    until: float
    key: str = ""
    address: str = ""
    user: str = ""
    began: int = 0

    @property
    def is_over(self) -> bool:
        """Nobody can come by it, and who has come is not looked for any more."""
        return time.time() >= self.until + (AWAITED_SECONDS if self.key else 0.0)

    def is_meant(self, proof: str, *said: bytes) -> bool:
        return is_proved(proof, bytes.fromhex(self.secret), JOIN, *said)


@frozen
class Question:
    """A signing request, PEM, where the new node is dialled, and the proof of both."""

    request: str
    address: str
    proof: str

    @classmethod
    def parse(cls, line: bytes) -> Question:
        """Raises ValueError."""
        raw = untrusted(partial(json.loads, line))
        fields = {"request", "address", "proof"}
        if not isinstance(raw, dict) or raw.keys() != fields:
            raise ValueError("this is no question of a new machine")
        if not all(isinstance(value, str) for value in raw.values()):
            raise ValueError("a question of a new machine is made of texts")
        parse_address(raw["address"])
        return cls(**raw)


@frozen
class Proof:
    """What this member shows on the port.

    `leaf` is its certificate, DER, and `presented` the way from there to the authority, PEM.
    """

    context: ssl.SSLContext
    leaf: bytes
    presented: tuple[str, ...]


class Inviter:
    """Of a daemon with TLS. `node` raises NefiaError while there is none."""

    def __init__(self, config: Config, node: Callable[[], Node]) -> None:
        self._config = config
        self._node = node
        self._files = tls_files(config.cluster)
        self._path = config.state_dir / FILE_NAME
        self._invitations = _read(self._path)
        self._changed = trio.Event()
        self._address = ""
        """Where new machines are answered; empty while nobody is."""
        self._doorway = HandshakeLimiter()
        self._news = LogThrottle(TrioNodeClock())

    async def run(self) -> None:
        """For ever. No fault of another ends it."""
        while True:
            if self._open_ones():
                await self._answer_while_open()
            await self._attend()
            await self._rest()

    async def invite(self, node_id: str) -> dict[str, Any]:
        """{"address", "token", "expires_at"}: what the new machine has to be told.

        Raises AlreadyMember, InvalidArgument, Overloaded, and TLSFailed without the authority's key
        or a port.
        """
        try:
            parse_node_id(node_id)
        except ValueError as error:
            raise InvalidArgument(str(error)) from None
        self._require_stranger(node_id)
        authority = await _in_thread(self._authority)
        others = [each for each in self._invitations if each.node_id != node_id]
        if sum(not each.is_over for each in others) >= MAX_INVITATIONS:
            raise Overloaded(f"{MAX_INVITATIONS} nodes are invited already; let some of them join")
        [certificate] = in_pem(authority.certificate)
        token, until = Token.make(certificate), time.time() + GOOD_SECONDS
        invitation = Invitation(node_id, token.secret.hex(), until, user=user_who_asks())
        replaces_a_used_one = any(each.key for each in self._invitations if each.node_id == node_id)
        self._invitations = [*others, invitation]
        await self._save()
        if replaces_a_used_one:
            await trio.sleep(1.0)  # certificates are told apart by the second in which they begin
        with trio.move_on_after(OPEN_SECONDS):
            while not self._address:
                await self._changed.wait()
        if not self._address:
            raise TLSFailed("no port could be opened for new machines; the log says why")
        _log.info("invited", node_id=node_id, until=format_second(until), port=self._address)
        return {
            "address": self._address,
            "token": str(token),
            "expires_at": format_second(until),
        }

    def _open_ones(self) -> list[Invitation]:
        """One that has served a key answers that key again, should the answer have been lost."""
        return [each for each in self._invitations if time.time() < each.until]

    def _require_stranger(self, node_id: str) -> None:
        node = self._node()
        node.replica.require_member()
        if node.replica.raft.log.configuration.get(node_id) is not None:
            raise AlreadyMember(
                f"{node_id} is a member of this cluster",
                hint=f"choose another id, or remove {node_id} first if its machine is replaced",
            )

    def _authority(self) -> KeyPair:
        """Raises TLSFailed unless this member has the key of an authority in `tls_ca_file`."""
        path = self._files.ca.with_name(CA_KEY)
        try:
            key = read_secret(path)
            public = private_key(key).public_key()
            authorities = in_pem(read_file(self._files.ca))
        except (Permission, ValueError) as error:
            raise TLSFailed(
                f"this member cannot invite, since it does not hold the authority's key, or others "
                f"could read it: {error}",
                hint="run the command on the member that does: the one where nefia cluster init "
                f"--tls was run, or put the key beside tls_ca_file, as {CA_KEY}",
            ) from None
        for certificate in authorities:
            if certificate.public_key() == public:
                return KeyPair(certificate.public_bytes(serialization.Encoding.PEM), key)
        raise TLSFailed(f"{path} is not the key of an authority in {self._files.ca}")

    async def _save(self) -> None:
        """What the disk refuses is forgotten when the daemon ends, and no worse."""
        content = json.dumps([asdict(each) for each in self._invitations]).encode()
        try:
            await _in_thread(write_file, self._path, content, MODES[KEY])
        except Permission as error:
            _log.warning("invitations_not_kept", reason=error.message)
        self._tell()

    def _tell(self) -> None:
        self._changed.set()
        self._changed = trio.Event()

    # The port.

    async def _answer_while_open(self) -> None:
        try:
            proof = await _in_thread(self._prove_ourselves)
            listeners = await self._listen()
        except (NefiaError, OSError, ValueError) as error:
            await self._end(str(error))
            return
        host = parse_address(self._config.cluster.advertise_addr)[0]
        port = listeners[0].socket.getsockname()[1]
        self._address = format_address(host, port)
        self._tell()
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(trio.serve_listeners, partial(self._meet, proof), listeners)
                while self._open_ones():
                    await self._rest()
                    await self._attend()
                nursery.cancel_scope.cancel()
        finally:
            self._address = ""
        _log.info("invitations_closed", port=port)

    async def _listen(self) -> list[trio.SocketListener]:
        """At a port that a firewall can know, if it is free."""
        host, port = parse_address(self._config.cluster.bind_addr)
        try:
            return await trio.open_tcp_listeners(port + PORTS_ABOVE, host=host)
        except (OSError, OverflowError):
            return await trio.open_tcp_listeners(0, host=host)

    def _prove_ourselves(self) -> Proof:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.minimum_version = ssl.TLSVersion.TLSv1_3
        context.num_tickets = 0
        context.load_cert_chain(self._files.cert, self._files.key)
        own, authority = read_file(self._files.cert), read_file(self._files.ca)
        leaf = in_pem(own)[0].public_bytes(serialization.Encoding.DER)
        return Proof(context, leaf, (own.decode(), authority.decode()))

    async def _meet(self, proof: Proof, stream: trio.SocketStream) -> None:
        """One connection. Nothing that comes over it escapes."""
        remote = remote_name(stream)
        tls = trio.SSLStream(stream, proof.context, server_side=True)
        try:
            with trio.move_on_after(EXCHANGE_SECONDS) as scope, self._doorway.entering(scope):
                try:
                    answer = await self._answer(tls, proof)
                except NefiaError as error:
                    self._report("joining_refused", remote, error.message)
                    answer = {"error": error.to_json()}
                await _send(tls, answer)
                await tls.aclose()
        except (trio.BrokenResourceError, trio.ClosedResourceError, OSError, ValueError) as error:
            self._report("joining_ended", remote, printable(str(error)))
        finally:
            await trio.aclose_forcefully(stream)

    def _report(self, event: str, remote: str, reason: str) -> None:
        if self._news.worth_telling(reason):
            _log.warning(event, remote=remote, reason=reason)

    async def _answer(self, tls: trio.SSLStream[trio.SocketStream], proof: Proof) -> dict[str, Any]:
        """Raises NefiaError for who is not invited, and ValueError for what is no question."""
        port = parse_address(self._config.cluster.advertise_addr)[1]
        await _send(tls, {"version": EXCHANGE_VERSION, "presented": proof.presented, "port": port})
        question = Question.parse(await _receive_line(tls))
        said = (proof.leaf, question.request.encode(), question.address.encode())
        invitation = next(
            (each for each in self._open_ones() if each.is_meant(question.proof, *said)), None
        )
        if invitation is None:
            # As often as anybody likes: nobody guesses 128 bits, and by a limit any stranger could
            # end the invitations of others.
            raise Permission(
                "this token is not valid here: its hour is over, or it was replaced by a newer one",
                hint="run nefia cluster invite again, and use the line that it prints",
            )
        key = requested_key(question.request.encode())
        if invitation.key not in ("", fingerprint_of(key)):
            raise Permission(
                "this invitation has been used already, by another machine or for another key",
                hint="invite anew. If you know of no other machine, somebody else has the token: "
                f"remove {invitation.node_id} if it has become a member",
            )
        self._require_stranger(invitation.node_id)
        # Before anything is waited for: a token is good for one key.
        invitation.key, invitation.address = fingerprint_of(key), question.address
        if not invitation.began:
            first_second = self._node().replica.raft.log.configuration.not_before
            invitation.began = max(int(time.time()), first_second(invitation.node_id))
        await self._save()
        text = await _in_thread(self._hand_over, invitation, key)
        _log.info("certificate_issued", node_id=invitation.node_id, key=invitation.key)
        secret = bytes.fromhex(invitation.secret)
        return {"answer": text, "proof": prove(secret, WELCOME, *said, text.encode())}

    async def _end(self, reason: str) -> None:
        """No token that was given out is good any more. Who has a certificate is still awaited."""
        _log.error("invitations_ended", reason=reason)
        for each in self._open_ones():
            each.until = time.time()
        await self._save()

    def _hand_over(self, invitation: Invitation, key: ec.EllipticCurvePublicKey) -> str:
        """All that the new machine needs, JSON. Raises NefiaError and OSError."""
        path = self._config.path
        assert path is not None, "only the file of a daemon names certificates"
        environ, is_root = os.environ, os.geteuid() == 0
        load(path, state_dir=str(self._config.state_dir), environ=environ, is_root=is_root)
        text = yaml_text(path.read_bytes())
        shared, paths = untrusted(lambda: shared_part(text, path.absolute().parent))
        files = [_packed(each) for each in paths]
        if sum(len(each["content"]) for each in files) > MAX_HANDED_BYTES:
            raise Overloaded(f"the services' files are larger than {MAX_HANDED_BYTES} bytes")
        began = datetime.fromtimestamp(invitation.began, UTC)
        certificate = sign_node(self._authority(), invitation.node_id, key, NODE_LIFETIME, began)
        node = self._node()
        return json.dumps(
            {
                "node_id": invitation.node_id,
                "cluster_id": node.cluster_id,
                "certificate": certificate.decode(),
                "authority": read_file(self._files.ca).decode(),
                "bind_host": parse_address(self._config.cluster.bind_addr)[0],
                "peers": [
                    {"id": each.id, "address": each.address}
                    for each in node.replica.raft.log.configuration.members
                ],
                "shared": shared,
                "shared_mode": _mode_there(path.stat().st_mode),
                "files": files,
            }
        )

    # Who has come.

    async def _attend(self) -> None:
        """Have those added whose daemons run by now, and forget who is a member or too late."""
        for each in [*self._invitations]:
            try:
                members = self._node().replica.raft.log.configuration
                if each.is_over or members.get(each.node_id) is not None:
                    await self._forget(each)
                elif each.key:
                    now_asks(each.user)
                    if await self._add(each.node_id, each.address, each.began):
                        await self._forget(each)  # by the next look it may have been removed
            except NefiaError as error:
                _log.debug("not_added_yet", node_id=each.node_id, reason=error.message)

    async def _forget(self, invitation: Invitation) -> None:
        self._invitations = [each for each in self._invitations if each is not invitation]
        await self._save()

    async def _rest(self) -> None:
        with trio.move_on_after(LOOK_SECONDS if self._invitations else math.inf):
            await self._changed.wait()

    async def _add(self, node_id: str, address: str, began: int) -> bool:
        """Whether it is a member now. Raises NefiaError."""
        node = self._node()
        welcome = await node.prober.look(address, node_id, LOOK_SECONDS)
        if welcome.cluster_id not in ("", node.cluster_id):  # one that was removed still has ours
            _log.warning("invited_node_has_a_cluster", node_id=node_id, cluster=welcome.cluster_id)
            return False
        asked: dict[str, Any] = {"wait": False, "first_second": began, "reason": "it was invited"}
        try:
            await node.membership.add(node_id, address, **asked)
        except NotLeader:
            proof = await _in_thread(self._vouch, node.cluster_id, node_id, address, began)
            request = {"action": "add_peer", "id": node_id, "addr": address, "invitation": proof}
            await node.forward(request | asked)
        _log.info("invited_node_added", node_id=node_id, address=address)
        return True

    def _vouch(self, cluster_id: str, node_id: str, address: str, began: int) -> str:
        return vouch_for(
            self._authority(),
            cluster_id=cluster_id,
            node_id=node_id,
            address=address,
            first_second=began,
            until=time.time() + VOUCHED_SECONDS,
        )


def _read(path: Path) -> list[Invitation]:
    """None for a file that is not there or is not ours: those invited are invited again."""
    try:
        return [Invitation(**each) for each in json.loads(path.read_bytes())]
    except (OSError, ValueError, TypeError) as error:
        if not isinstance(error, FileNotFoundError):
            _log.warning("invitations_forgotten", path=str(path), reason=str(error))
        return []


def _packed(path: Path) -> dict[str, Any]:
    """A file for the new machine."""
    with path.open("rb") as file:
        content, mode = file.read(MAX_HANDED_BYTES), os.fstat(file.fileno()).st_mode
    return {
        "path": str(path),
        "content": b64encode(content).decode(),
        "mode": _mode_there(mode),
    }


def _mode_there(mode: int) -> int:
    """On the new machine only its owner may read a file, unless everybody may here."""
    return 0o644 if mode & stat.S_IROTH else 0o600


async def _send(tls: trio.SSLStream[trio.SocketStream], message: dict[str, Any]) -> None:
    await tls.send_all(json.dumps(message).encode() + b"\n")


async def _receive_line(tls: trio.SSLStream[trio.SocketStream]) -> bytes:
    """Raises ValueError if it is too long or does not come."""
    line = b""
    while not line.endswith(b"\n"):
        data = await tls.receive_some(MAX_QUESTION_BYTES)
        line += data
        if not data or len(line) > MAX_QUESTION_BYTES:
            raise ValueError("no question came, or one that is too long")
    return line
