"""The parsers of untrusted bytes. Each must return, or raise its documented error."""

import hmac
import json
import ssl
import tempfile
from base64 import b64decode, b64encode
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import cache
from pathlib import Path
from random import Random

from attrs import evolve, frozen

from nefia.admin.parser import parse_request
from nefia.admin.protocol import AdminRequest, BadLine, LineBuffer, encode_error
from nefia.api.sockets import MAX_LINE_BYTES
from nefia.base.errors import InvalidArgument, TooLarge
from nefia.net import handshake
from nefia.net.channel import MAX_HELLO_BYTES, FrameKind, FrameReader, header
from nefia.net.datagram_keys import KEY_BYTES, ReceivingKey, SendingKey, claimed_sender
from nefia.net.handshake import CALLS, PROBE, RAFT, ClusterView, Hello, Welcome
from nefia.provisioning.invitations import Question
from nefia.provisioning.push import messages as push
from nefia.provisioning.push import older_checks
from nefia.raft.configuration import Member
from nefia.state import codec
from nefia.state.codec import Malformed
from nefia.state.commands import (
    Change,
    ClaimTasks,
    Command,
    NewTask,
    OpenSession,
    PushTasks,
    RestorePart,
    validate,
)
from nefia.state.machine import Machine
from nefia.state.records import Statement
from nefia.state.restore import Step, decode_step, encode_step, steps
from nefia.storage.snapshot.format import INFOS, Encoder, Sealer
from nefia.tls.certificates import describe, untrusted
from nefia.tls.connection import TlsObject
from nefia.tls.context import tls_context
from nefia.tls.credentials import load_credentials
from nefia.tls.invitation import requested_key
from nefia.tls.openssl import SSL, x509
from tests import ROOT
from tests.fuzz import calls, states
from tests.storage.sample_snapshots import described, state
from tests.tls.certificates import RECIPES, bake, spoiled, write

FIXTURES = ROOT / "fixtures/wire"
FEED_BYTES = 4096
END = b"-----END CERTIFICATE-----\n"


@frozen
class Target:
    """One parser. `run` raises only for a bug. `weight` is its relative share of the inputs."""

    name: str
    seeds: Callable[[], Sequence[bytes]]
    run: Callable[[bytes], None]
    weight: int


@cache
def recorded(name: str) -> tuple[bytes, ...]:
    """Return the encodings in a file of fixtures/wire/, which are its indented hexadecimal
    lines.
    """
    lines = (FIXTURES / name).read_text().splitlines()
    return tuple(bytes.fromhex(line) for line in lines if line.startswith("  "))


def decoding(decode: Callable[[bytes], object]) -> Callable[[bytes], None]:
    def run(data: bytes) -> None:
        with suppress(Malformed):
            decode(data)

    return run


def push_requests() -> list[bytes]:
    statement = Statement("config", 3, 1_700_000_000, bytes(32), bytes(64))
    requests = push.Store(statement), push.Fetch(3, bytes(32), 0)
    found = [push.CALLS[type(each)].request.encode(each) for each in (*requests, push.Await(3))]
    return [push.REVIEW.request.encode(push.Review(statement)), *found]


def decode_push_request(data: bytes) -> None:
    for call in (push.REVIEW, *push.CALLS.values(), *older_checks.CALLS.values()):
        decoding(call.request.decode)(data)


# Frames and handshakes.


@cache
def handshakes() -> tuple[bytes, ...]:
    members = (Member("node-1", "10.99.0.1:9700", voter=True),)
    view = ClusterView(
        state="Leader", term=7, leader_id="node-1", leader_addr="h:1", members=members
    )
    welcome = Welcome(node_id="node-1", instance_id="i", cluster_id="c", incarnation="x")
    hello = Hello(
        purpose=RAFT,
        node_id="node-1",
        instance_id="i",
        cluster_id="c",
        incarnation="x",
        address="10.99.0.1:9700",
    )
    values: tuple[handshake.Handshake, ...] = (
        *(evolve(hello, purpose=purpose) for purpose in (RAFT, CALLS, PROBE)),
        welcome,
        evolve(welcome, view=view),
        handshake.Rejection("busy", "not now"),
    )
    return tuple(handshake.encode(value) for value in values)


@cache
def frames() -> tuple[bytes, ...]:
    bodies = [(FrameKind.HANDSHAKE, body) for body in handshakes()]
    bodies += [(FrameKind.MESSAGE, body) for body in recorded("messages.txt")]
    bodies += [(kind, b"") for kind in (FrameKind.PING, FrameKind.PONG, FrameKind.GOODBYE)]
    single = [header(kind, body) + body for kind, body in bodies]
    too_long = header(FrameKind.MESSAGE, bytes(MAX_HELLO_BYTES)) + bytes(MAX_HELLO_BYTES)
    return (*single, b"".join(single), too_long)


def read_frames(data: bytes) -> None:
    """Feed pieces of random sizes. The buffer never exceeds the limit plus the last piece."""
    pieces, reader = Random(len(data)), FrameReader(MAX_HELLO_BYTES)
    fed = 0
    while fed < len(data):
        piece = data[fed : fed + pieces.randrange(1, FEED_BYTES)]
        fed += len(piece)
        reader.feed(piece)
        try:
            while (frame := reader.next()) is not None:
                assert len(frame.body) < MAX_HELLO_BYTES
        except Malformed:
            return
        assert len(reader._buffer) <= MAX_HELLO_BYTES + len(piece)


@cache
def conversations() -> tuple[bytes, ...]:
    """Return single frames of calls, then a caller's with its next opening, and a callee's."""
    single = recorded("calls.txt")
    of_caller, of_callee = (*single[:3], *single[-2:]), single[3:-1]
    return (*single, calls.SEPARATOR.join(of_caller), calls.SEPARATOR.join(of_callee))


# Snapshots that a leader offers, or that an operator restores.


@cache
def offers() -> tuple[bytes, ...]:
    encoder, sealer = Encoder(state(7)), Sealer()
    while records := encoder.next_chunk():
        sealer.seal(records)
    return (INFOS.encode(sealer.info(described(7), encoder.kinds)),)


@cache
def restoring() -> tuple[Step, ...]:
    """Return the steps that restore two tasks and a session."""
    machine = Machine()
    session = OpenSession("0011aabb", "web-1", "/", "/", "root", "sh", {"a": "b"}, 60_000, 1_000)
    tasks = (NewTask(b"1", key="k"), NewTask(b"2", delay_ms=9_000, priority=-3))
    commands: tuple[Command, ...] = (session, PushTasks(tasks), ClaimTasks("w", "", "", 1_000, 1))
    for index, command in enumerate(commands):
        machine.apply(index + 1, [Change(1_000, "", command)])
    return tuple(steps("r", machine.snapshot_records(), 2, "fill"))


@cache
def parts() -> tuple[bytes, ...]:
    (part,) = [step for step in restoring() if isinstance(step, RestorePart)]
    return part.sessions, part.tasks


def restore_records(data: bytes) -> None:
    begin, *_, end = restoring()
    for sessions, tasks in ((data, parts()[1]), (parts()[0], data)):
        apply_steps(begin, RestorePart("r", 0, sessions, tasks), end)


def read_step(data: bytes) -> None:
    begin, part, end = restoring()
    with suppress(InvalidArgument):
        step = decode_step(b64encode(data).decode())
        for steps_taken in ((step, part, end), (begin, step, end), (begin, part, step)):
            apply_steps(*steps_taken)


def apply_steps(*steps_taken: Step) -> None:
    """Apply the steps that a leader would accept. An exception here would stop all nodes at
    once.
    """
    machine, claim = Machine(), ClaimTasks("w", "", "", 1_000, 10)
    taken: list[Command] = []
    for step in steps_taken:
        with suppress(InvalidArgument, TooLarge):
            validate(step)
            taken.append(step)
    for index, command in enumerate((*taken, claim)):
        change = Change(10_000 * index, "", command)
        codec.encode_change(change)
        machine.apply(index + 1, [change])
    encoder = Encoder(machine.snapshot_records())
    while encoder.next_chunk():
        pass
    assert machine.digest() == Machine.from_records(machine.snapshot_records()).digest()


# The admin protocol.

LINES = (
    b'{"action": "status", "seq": 7}\n',
    b'{"action": "queue_push", "payload": {"n": [1, null, "x"]}, "priority": 3, "delay": "1.5s"}\n',
    b'{"action": "queue_claim", "worker": "w", "wait": "30s", "limit": 5, "seq": "a"}\n',
    b'{"action": "session_open", "host": "h", "labels": {"a": "b"}, "request_id": "r"}\n',
    b'{"action": "add_peer", "id": "node-2", "addr": "10.99.0.2:9700"}\n',
    b'{"action": "queue_list", "state": "leased", "cursor": "x", "consistency": "local"}\n',
    b'{"action": "queue_ack", "id": "1", "token": 18446744073709551616, "result": 1e400}\n',
)


def read_lines(data: bytes) -> None:
    buffer = LineBuffer()
    for line in (*buffer.feed(data), *buffer.feed(data[::-1]), *buffer.finish()):
        parsed = parse_request(line)
        assert isinstance(parsed, AdminRequest | BadLine)
        if isinstance(parsed, BadLine):
            assert len(encode_error(parsed.seq, parsed.error)) <= MAX_LINE_BYTES + 1


# TLS, before the peer is authenticated.


@cache
def certificates() -> tuple[bytes, ...]:
    pems = [bake(recipe, "node-1").certificate for recipe in RECIPES]
    leaves = [pem[: pem.index(END) + len(END)] for pem in (*pems, spoiled(pems[0]))]
    return tuple(ssl.PEM_cert_to_DER_cert(pem.decode()) for pem in leaves)


def read_certificate(data: bytes) -> None:
    with suppress(ValueError):
        untrusted(lambda: describe(x509.load_der_x509_certificate(data)))


@cache
def context() -> SSL.Context:
    with tempfile.TemporaryDirectory() as directory:
        return tls_context(load_credentials(write(Path(directory), bake("both", "node-1"))))


def tls_server() -> tuple[TlsObject, ssl.MemoryBIO, ssl.MemoryBIO]:
    incoming, outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
    server = TlsObject(context())
    server.wrap_bio(incoming, outgoing, server_side=True, server_hostname=None)
    return server, incoming, outgoing


@cache
def hellos() -> tuple[bytes, ...]:
    """Return ClientHellos: ours, one that also offers TLS 1.2, and ours followed by alerts."""
    incoming, outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
    ours = TlsObject(context())
    ours.wrap_bio(incoming, outgoing, server_side=False, server_hostname=None)
    with suppress(ssl.SSLError):
        ours.do_handshake()
    old, old_out = ssl.create_default_context(), ssl.MemoryBIO()
    old.minimum_version = ssl.TLSVersion.TLSv1_2
    with suppress(ssl.SSLError):
        old.wrap_bio(ssl.MemoryBIO(), old_out, server_hostname="x").do_handshake()
    close_notify, handshake_failure = (bytes.fromhex("15030300020" + n) for n in ("100", "228"))
    hello = outgoing.read()
    return hello, old_out.read(), hello + close_notify, hello + handshake_failure


def begin_tls(data: bytes) -> None:
    server, incoming, _ = tls_server()
    incoming.write(data)
    incoming.write_eof()
    for _ in range(4):
        with suppress(ssl.SSLError):
            server.do_handshake()
    assert server.verdict.certificate is None, "nobody has shown one"


# The join port.


REQUEST = """\
-----BEGIN CERTIFICATE REQUEST-----
MIG6MGICAQAwADBZMBMGByqGSM49AgEGCCqGSM49AwEHA0IABMRWySYUifWWdf2v
PjEIZXwNgPonKTQp0eGiIeNQZu2XZG3Tdm6XwqQ2ng6lh8Hp437pNoyAFR/jDV3T
VdRinfKgADAKBggqhkjOPQQDAgNIADBFAiB4tuxSLZZlyPViP1dMwUqR3z3aYq25
goVGTMybqgpPjAIhAN1xj5y5/N3UiErfbKOii7jWuwUWcsSdZstZlaShPiiU
-----END CERTIFICATE REQUEST-----
"""
"""A recorded result of `ask_for_certificate`, which differs on each call."""


def questions() -> tuple[bytes, ...]:
    question = {"request": REQUEST, "address": "10.99.0.2:9700", "proof": "00" * 32}
    return (json.dumps(question).encode() + b"\n",)


def read_question(data: bytes) -> None:
    with suppress(ValueError):
        question = Question.parse(data)
        requested_key(question.request.encode())


@cache
def datagrams() -> tuple[bytes, ...]:
    """Return datagrams without their tags."""
    key = SendingKey("n1")
    frames = [(FrameKind.PING, b""), *((FrameKind.MESSAGE, m) for m in recorded("messages.txt"))]
    return tuple(key.sign(kind, body)[:-32] for kind, body in frames)


def read_datagram(data: bytes) -> None:
    """Nobody but a member gets past the tag, but a member can sign anything."""
    key = ReceivingKey(bytes(KEY_BYTES))
    claimed_sender(data)
    assert key.verify(data, 0.0) is None
    signed = data + hmac.digest(bytes(KEY_BYTES), data, "sha256")
    key.verify(signed, 0.0)
    assert key.verify(signed, 0.0) is None


TARGETS = (
    Target("datagrams", datagrams, read_datagram, 5),
    Target("frames", frames, read_frames, 20),
    Target("handshakes", handshakes, decoding(handshake.decode), 20),
    Target("requests of calls", conversations, calls.serve, 5),
    Target("answers to calls", conversations, calls.ask, 5),
    Target("messages", lambda: recorded("messages.txt"), decoding(codec.decode_message), 25),
    Target("entries", lambda: recorded("entries.txt"), decoding(codec.decode_entries), 15),
    Target(
        "configurations",
        lambda: recorded("configurations.txt"),
        decoding(codec.decode_configuration),
        5,
    ),
    Target("batches", lambda: recorded("batches.txt"), decoding(codec.decode_batch), 15),
    Target("push requests", push_requests, decode_push_request, 2),
    Target("snapshot offers", offers, decoding(INFOS.decode), 5),
    Target("restore steps", lambda: [b64decode(encode_step(s)) for s in restoring()], read_step, 3),
    Target("restored records", parts, restore_records, 3),
    Target("state machine", lambda: states.SEEDS, states.live, 4),
    Target("records", lambda: recorded("records.txt"), decoding(codec.RECORDS.decode), 10),
    Target("admin lines", lambda: LINES, read_lines, 25),
    Target("certificates", certificates, read_certificate, 8),
    Target("TLS hellos", hellos, begin_tls, 2),
    Target("questions of new machines", questions, read_question, 5),
)
