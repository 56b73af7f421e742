"""Who are you, and may we talk? The values of the handshake and the pure rules over them.

The dialling side sends a `Hello` and says nothing more until the `Welcome` is there; a `Rejection`
in its place ends the connection. Each body begins with a preamble whose form never changes, so
that nodes of any two versions can at least tell each other why they cannot talk. The three classes
keep their fields while `OLDEST_VERSION` is spoken, since neither side knows the other's version
when it sends.

Protocol 2 adds `BuildWelcome`. Both releases called 0.1.0 announce protocol 1, although they do not
understand each other. The first of them is recognized by its feature level, and refused.
"""

from __future__ import annotations

import struct
from collections.abc import Callable
from functools import partial
from typing import TypeAlias

from attrs import field, frozen
from attrs.validators import and_, ge, in_, le, lt

from nefia.base.errors import (
    NefiaError,
    NewerFormat,
    OtherCluster,
    OtherNode,
    Overloaded,
    PeerUnreachable,
    TLSFailed,
)
from nefia.base.text import parse_node_id
from nefia.raft.configuration import Member
from nefia.raft.validation import MAX_INDEX, MAX_NUMBER
from nefia.state.codec import FEATURES, Codec, Malformed

PROTOCOL_VERSION = 2
OLDEST_VERSION = 1
"""The versions this program speaks: of two nodes that share any, the newest shared is spoken."""
FIRST_RELEASE_FEATURES = 1
"""The feature level of the first release, whose log has format 3. No other release has it."""

MAX_LANES = 8
MAX_ID_CHARACTERS = 64
MAX_ADDRESS_CHARACTERS = 300
MAX_VERSION = 2**16 - 1
"""Of the protocol, and of feature levels."""
MAX_TIME_MS = 2**53

RAFT = "raft"
"""A lane: Raft messages, one way."""
ASK = "ask"
"""One request, one answer."""
WAIT = "wait"
"""The same, where the answer waits for something to happen; given up when the asker has gone."""
PROBE = "probe"
"""Only the welcome, with a `View`."""
LOOK = "look"
"""The same of any node, also of another cluster: what a node may found a cluster beside."""
SNAPSHOT = "snapshot"
"""One snapshot, from the leader."""
PURPOSES = (RAFT, ASK, WAIT, PROBE, LOOK, SNAPSHOT)
ONLY_WELCOME = (PROBE, LOOK)
"""After the welcome nothing more is said."""

_MAGIC = b"nefia"
_PREAMBLE = struct.Struct(f">{len(_MAGIC)}sHH")


def _node_id(_instance: object, _attribute: object, value: str) -> None:
    parse_node_id(value)


def _short(_instance: object, _attribute: object, value: str) -> None:
    if len(value) > MAX_ID_CHARACTERS:
        raise ValueError(f"an id of {len(value)} characters")


def _label(instance: object, attribute: object, value: str) -> None:
    _short(instance, attribute, value)
    if not value.isprintable():
        raise ValueError("a version that cannot be printed")


def _address(_instance: object, _attribute: object, value: str) -> None:
    if len(value) > MAX_ADDRESS_CHARACTERS:
        raise ValueError(f"an address of {len(value)} characters")


_VERSION = and_(ge(0), le(MAX_VERSION))


@frozen
class LocalIdentity:
    """This node, as it introduces itself.

    `instance_id` is that of the data directory, `incarnation` is random for each start of the
    process, `cluster_id` is empty until the node belongs to a cluster, and `lineage` until that has
    been through a `cluster recover`. `address` is where others can dial it. `settings` is a hash of
    what must be equal in the configurations of all nodes and, behind a slash, the name of the state
    machine of the program that embeds the node. `features` is the newest feature level that
    this program understands, `may_lead` false for a witness, `utc_ms` what the wall clock shows.

    `version` and `build` name the program. `was_format3` is true while the configuration has a
    member that was last seen running the first release.
    """

    node_id: str
    instance_id: str
    cluster_id: str
    incarnation: str
    address: str = ""
    settings: str = ""
    lineage: str = ""
    features: int = FEATURES
    may_lead: bool = True
    utc_ms: int = 0
    version: str = ""
    build: str = ""
    was_format3: bool = False


@frozen(kw_only=True)
class Hello:
    """`expected_id`: whom the dialling side means to reach, empty for whoever answers.

    `expected_instance`: that node's data directory, as recorded in the configuration; empty if it
    is not known yet. `address` is where the sender can be dialled, as it may have to be answered by
    a node that does not know it. `protocol_version` is the newest that the sender speaks.
    """

    purpose: str = field(validator=in_(PURPOSES))
    node_id: str = field(validator=_node_id)
    instance_id: str = field(validator=_short)
    cluster_id: str = field(validator=_short)
    incarnation: str = field(validator=_short)
    expected_id: str = field(default="", validator=_short)
    expected_instance: str = field(default="", validator=_short)
    lane: int = field(default=0, validator=and_(ge(0), lt(MAX_LANES)))
    address: str = field(default="", validator=_address)
    protocol_version: int = field(default=PROTOCOL_VERSION, validator=_VERSION)
    lineage: str = field(default="", validator=_short)


@frozen(kw_only=True)
class ClusterView:
    """What a node tells whoever probes it; `state` is one of the states of SPEC 3.

    `last_index`: how many entries its log has had. `gives_way`: this cluster does, to another.
    `asks_nobody`: the node has no peers that it could ask for theirs.
    """

    state: str
    term: int
    leader_id: str | None
    leader_addr: str | None
    members: tuple[Member, ...]
    last_index: int = field(default=0, validator=and_(ge(0), le(MAX_INDEX)))
    gives_way: bool = False
    asks_nobody: bool = False


@frozen(order=True)
class ClusterClaim:
    """What speaks for one of two clusters that were founded apart: the greater claim stays.

    `asks_nobody`: it has no peers, so that it would never hear that it has to give way. `stands`:
    it has not given way before, so that what was decided lasts. `entries` are those of
    its log while it has one member, since no other is compared by them. No `cluster_id` is no
    cluster. Any node tells this to anybody, also without TLS.
    """

    asks_nobody: bool = False
    stands: bool = True
    members: int = field(default=0, validator=and_(ge(0), le(MAX_NUMBER)))
    entries: int = field(default=0, validator=and_(ge(0), le(MAX_INDEX)))
    cluster_id: str = field(
        default="", validator=_short, order=lambda cluster_id: [-ord(c) for c in cluster_id]
    )

    @classmethod
    def of(cls, cluster_id: str, view: ClusterView) -> ClusterClaim:
        members = len(view.members)
        entries = view.last_index if members == 1 else 0
        return cls(view.asks_nobody, not view.gives_way, members, entries, cluster_id)


@frozen(kw_only=True)
class Welcome:
    """`view` is there only in answer to a probe. The rest: see `LocalIdentity`."""

    node_id: str = field(validator=_node_id)
    instance_id: str = field(validator=_short)
    cluster_id: str = field(validator=_short)
    incarnation: str = field(validator=_short)
    view: ClusterView | None = None
    settings: str = field(default="", validator=_short)
    protocol_version: int = field(default=PROTOCOL_VERSION, validator=_VERSION)
    lineage: str = field(default="", validator=_short)
    features: int = field(default=0, validator=_VERSION)
    may_lead: bool = True
    utc_ms: int = field(default=0, validator=and_(ge(0), le(MAX_TIME_MS)))

    @property
    def machine(self) -> str:
        """The name of the program's state machine; empty for a daemon."""
        return self.settings.partition("/")[2]


@frozen(kw_only=True)
class BuildWelcome(Welcome):
    """The welcome for a node that speaks protocol 2. It also names the program that answers."""

    version: str = field(validator=_label)
    build: str = field(validator=_label)


def welcome_for(hello: Hello, me: LocalIdentity, view: ClusterView | None) -> Welcome:
    """Build the newest kind of welcome that the sender of `hello` can read."""
    kind: Callable[..., Welcome] = Welcome
    if hello.protocol_version > 1:
        kind = partial(BuildWelcome, version=me.version, build=me.build)
    return kind(
        node_id=me.node_id,
        instance_id=me.instance_id,
        cluster_id=me.cluster_id,
        incarnation=me.incarnation,
        view=view,
        settings=me.settings,
        lineage=me.lineage,
        features=me.features,
        may_lead=me.may_lead,
        utc_ms=me.utc_ms,
    )


def program_of(welcome: Welcome | None) -> dict[str, str | None]:
    """Return the `version` and `build` of a member, as far as its welcome reveals them."""
    if isinstance(welcome, BuildWelcome):
        return {"version": welcome.version, "build": welcome.build}
    return {"version": "0.1.0" if welcome else None, "build": None}


@frozen
class Rejection:
    """`code` is for programs (`error_of`), `message` one sentence for people on either side."""

    code: str
    message: str


@frozen
class KeyRejection(Rejection):
    """The other side's key was locked out by the committed configuration at that place."""

    index: int = field(validator=and_(ge(0), le(MAX_INDEX)))
    term: int = field(validator=and_(ge(0), le(MAX_NUMBER)))


@frozen
class PlaintextRejection(Rejection):
    """The other side speaks TLS. `claim`: that of its cluster."""

    claim: ClusterClaim


Handshake: TypeAlias = Hello | Welcome | Rejection

_CODEC: Codec[Handshake] = Codec(
    {1: Hello, 2: Welcome, 3: Rejection, 4: KeyRejection, 5: PlaintextRejection, 6: BuildWelcome}
)


class KeyRevoked(TLSFailed):
    """A member says that our key opens the cluster no more. Details `index`, `term`."""


class UnverifiedClaim(TLSFailed):
    """TLS has not come about, for the reason in the message. `claim` is what that node says without
    it, and anybody between could say as well."""

    def __init__(self, why: NefiaError, claim: ClusterClaim) -> None:
        super().__init__(why.message, hint=why.hint)
        self.claim = claim


class VersionMismatch(Malformed):
    """The two sides share no version of the protocol."""


def encode(value: Handshake) -> bytes:
    return _PREAMBLE.pack(_MAGIC, PROTOCOL_VERSION, OLDEST_VERSION) + _CODEC.encode(value)


def decode(body: bytes) -> Handshake:
    """Raises `Malformed`, of which `OtherVersion` is a kind that deserves an answer."""
    if len(body) < _PREAMBLE.size or not body.startswith(_MAGIC):
        raise Malformed("this is not a nefia handshake")
    _, newest, oldest = _PREAMBLE.unpack_from(body)
    if newest < OLDEST_VERSION or oldest > PROTOCOL_VERSION:
        raise VersionMismatch(
            f"one side speaks the protocol versions {oldest} to {newest} and the other "
            f"{OLDEST_VERSION} to {PROTOCOL_VERSION}: upgrade the older one"
        )
    return _CODEC.decode(body[_PREAMBLE.size :])


def check_hello(hello: Hello, me: LocalIdentity, recorded_instance: str) -> Rejection | None:
    """Why this node does not talk to who says `hello`, or None.

    `recorded_instance` is the data directory that the configuration knows for that node, or empty.
    Of two lineages of a cluster neither hears the other: both may have a majority of their own.
    A node without a cluster hears anyone's Raft messages: how else would it be added? A node of
    this cluster with another data directory than the recorded one was added again while this node
    was away, and may be the leader that it has to learn that from: it is heard, but its answers
    do not count (`acceptor`).

    A hello does not tell the two releases of protocol 1 apart. But the second of them cannot read
    a migrated log, so in a migrated cluster the sender can only be the first.
    """
    peer = hello.node_id
    names = _first(
        (
            hello.expected_id not in ("", me.node_id),
            "other_node",
            f"{hello.expected_id} was expected here, but this is {me.node_id}",
        ),
        (
            peer == me.node_id,
            "other_node",
            f"both sides are called {peer}: node ids must be unique in a cluster",
        ),
    )
    if names or hello.purpose == LOOK:
        return names
    return _first(
        *_of_one_cluster(hello, me),
        (
            hello.protocol_version == 1 and me.was_format3,
            "newer_format",
            _format3_message(peer, me.node_id),
        ),
        (
            differ(hello.instance_id, recorded_instance) and not hello.cluster_id,
            "other_instance",
            _wiped_message(peer),
        ),
        (
            differ(me.instance_id, hello.expected_instance) and not me.cluster_id,
            "other_instance",
            _wiped_message(me.node_id),
        ),
        (
            hello.purpose != PROBE and not hello.cluster_id,
            "no_cluster",
            f"{peer} does not belong to a cluster yet, so it has nothing to say here",
        ),
    )


def check_welcome(welcome: Welcome, hello: Hello) -> Rejection | None:
    """Why the dialling side, which said `hello`, does not talk to who says `welcome`, or None."""
    peer = welcome.node_id
    name = _first(
        (
            hello.expected_id not in ("", peer),
            "other_node",
            f"{hello.expected_id} was expected there, but {peer} answers",
        )
    )
    if name or hello.purpose == LOOK:
        return name
    return _first(
        *_of_one_cluster(welcome, hello),
        (
            (welcome.protocol_version, welcome.features) == (1, FIRST_RELEASE_FEATURES),
            "newer_format",
            _format3_message(peer, hello.node_id),
        ),
        (
            differ(welcome.instance_id, hello.expected_instance) and not welcome.cluster_id,
            "other_instance",
            _wiped_message(peer),
        ),
        (
            hello.purpose == RAFT and not welcome.cluster_id,
            "no_cluster",
            f"{peer} has not taken over the cluster id {hello.cluster_id}",
        ),
    )


_Rule: TypeAlias = tuple[bool, str, str]
"""Whether it is broken, and the code and message of the `Rejection` that this means."""


def _first(*rules: _Rule) -> Rejection | None:
    return next((Rejection(code, message) for broken, code, message in rules if broken), None)


def differ(one: str, other: str) -> bool:
    """Empty means not known, which differs from nothing."""
    return bool(one and other and one != other)


def _of_one_cluster(peer: Hello | Welcome, me: LocalIdentity | Hello) -> tuple[_Rule, _Rule]:
    return (
        (
            differ(peer.cluster_id, me.cluster_id),
            "other_cluster",
            f"{peer.node_id} belongs to the cluster {peer.cluster_id} and {me.node_id} to "
            f"{me.cluster_id}; to join the other, a node has to be emptied, and added there",
        ),
        (
            bool(peer.cluster_id and me.cluster_id) and peer.lineage != me.lineage,
            "other_lineage",
            f"{peer.node_id} is of the lineage {peer.lineage or 'original'} of this cluster and "
            f"{me.node_id} of {me.lineage or 'original'}: the cluster was recovered without one "
            "of them, which must stay off, be emptied, and be added again",
        ),
    )


def _format3_message(old: str, new: str) -> str:
    return (
        f"{old} runs nefia 0.1.0, which cannot run together with {new} after the migration from "
        f"log format 3: upgrade {old} and keep its data directory, which is migrated at its start"
    )


def _wiped_message(node_id: str) -> str:
    return (
        f"{node_id} has another data directory than the one this cluster knows (it was wiped "
        f"or replaced), so it may have forgotten votes and changes: "
        f"remove {node_id} and add it again, on the leader, with nefia cluster remove-peer and "
        "add-peer, or, where none can be elected without it, see nefia cluster recover"
    )


def tls_required(claim: ClusterClaim) -> Rejection:
    """What a node with TLS answers to plaintext, in plaintext."""
    return PlaintextRejection(
        "tls",
        "that node speaks TLS, and this one does not: it needs a certificate, and tls_enabled",
        claim,
    )


class OtherLineage(OtherCluster):
    """`nefia cluster recover` has parted the two."""


_ERRORS: dict[str, type[NefiaError]] = {
    "other_node": OtherNode,
    "other_instance": OtherNode,
    "other_cluster": OtherCluster,
    "other_lineage": OtherLineage,
    "newer_format": NewerFormat,
    "busy": Overloaded,
    "tls": TLSFailed,
}


def error_of(refusal: Rejection, address: str) -> NefiaError:
    """The error for whoever dialled `address`; codes of later versions are `PeerUnreachable`."""
    # The text may come from anyone: nothing of it may steer a terminal.
    message = "".join(c if c.isprintable() else "?" for c in refusal.message)
    if isinstance(refusal, KeyRejection):
        return KeyRevoked(f"{address}: {message}", index=refusal.index, term=refusal.term)
    return _ERRORS.get(refusal.code, PeerUnreachable)(f"{address}: {message}")
