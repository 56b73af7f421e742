"""The values of the handshake, and the pure rules that decide whether two nodes may talk.

The dialling side sends a `Hello` and waits for a `Welcome`; a `Rejection` ends the connection
instead. Each body begins with a preamble whose form never changes, so nodes of any two versions can
at least tell each other why they cannot talk. The three classes keep their fields while
`OLDEST_VERSION` is supported, because neither side knows the other's version when it sends.

A hello has no feature level. So it is the dialling side that refuses a peer below `OLDEST_LEVEL`.
Answers travel on the lanes that their sender has dialled, so such a peer never gets a vote or an
acknowledgement from this node.
"""

import struct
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
from nefia.base.feature_levels import HOW_TO_UPGRADE
from nefia.base.text import is_printable, parse_node_id
from nefia.raft.configuration import Member
from nefia.raft.validation import MAX_INDEX, MAX_NUMBER
from nefia.state.codec import FEATURES, Codec, Malformed

PROTOCOL_VERSION = 2
OLDEST_VERSION = 2
"""The range of protocol versions that this program speaks. Two nodes use the newest they share."""

MAX_LANES = 8
MAX_ID_CHARACTERS = 64
MAX_ADDRESS_CHARACTERS = 300
MAX_VERSION = 2**16 - 1
"""The limit on protocol versions and feature levels."""
MAX_TIME_MS = 2**53

RAFT = "raft"
"""The connection is a lane, which carries Raft messages in one direction."""
CALLS = "calls"
"""The connection carries any number of calls and their answers."""
PROBE = "probe"
"""The connection ends after the welcome, which has a `ClusterView`."""
LOOK = "look"
"""Like PROBE, but a node of another cluster answers too. It is used to discover clusters."""
SNAPSHOT = "snapshot"
"""The connection carries one snapshot."""
PURPOSES = (RAFT, CALLS, PROBE, LOOK, SNAPSHOT)
ONLY_WELCOME = (PROBE, LOOK)
"""The purposes for which the connection ends after the welcome."""

_MAGIC = b"nefia"
_PREAMBLE = struct.Struct(f">{len(_MAGIC)}sHH")


def _node_id(_instance: object, _attribute: object, value: str) -> None:
    parse_node_id(value)


def _short(_instance: object, _attribute: object, value: str) -> None:
    if len(value) > MAX_ID_CHARACTERS:
        raise ValueError(f"an id of {len(value)} characters")


def _label(instance: object, attribute: object, value: str) -> None:
    _short(instance, attribute, value)
    if not is_printable(value):
        raise ValueError("a version that cannot be printed")


def _address(_instance: object, _attribute: object, value: str) -> None:
    if len(value) > MAX_ADDRESS_CHARACTERS:
        raise ValueError(f"an address of {len(value)} characters")


_VERSION = and_(ge(0), le(MAX_VERSION))


@frozen
class LocalIdentity:
    """This node, as it introduces itself."""

    node_id: str
    instance_id: str
    """The random id of the data directory."""
    cluster_id: str
    """Empty until the node belongs to a cluster."""
    incarnation: str
    """A random id for each start of the node."""
    address: str = ""
    """The address at which other nodes can dial it."""
    settings: str = ""
    """A digest of the settings that must be equal on all nodes. An embedded node appends a slash
    and the name of its state machine."""
    lineage: str = ""
    """The id that the latest `cluster recover` gave the cluster, or "" if it was never
    recovered.
    """
    features: int = FEATURES
    """The newest feature level that this program supports."""
    may_lead: bool = True
    """False for a witness."""
    utc_ms: int = 0
    """The wall-clock time."""
    version: str = ""
    """With `build`, identifies the program."""
    build: str = ""


@frozen(kw_only=True)
class Hello:
    """Opens a connection. The fields that describe the sender are those of `LocalIdentity`."""

    purpose: str = field(validator=in_(PURPOSES))
    node_id: str = field(validator=_node_id)
    instance_id: str = field(validator=_short)
    cluster_id: str = field(validator=_short)
    incarnation: str = field(validator=_short)
    expected_id: str = field(default="", validator=_short)
    """The node that the sender means to reach, or "" for any."""
    expected_instance: str = field(default="", validator=_short)
    """That node's data directory according to the configuration, or "" if it is unknown."""
    lane: int = field(default=0, validator=and_(ge(0), lt(MAX_LANES)))
    address: str = field(default="", validator=_address)
    """The sender's own address. A node that does not know the sender needs it to reply."""
    protocol_version: int = field(default=PROTOCOL_VERSION, validator=_VERSION)
    """The newest version that the sender speaks."""
    lineage: str = field(default="", validator=_short)


@frozen(kw_only=True)
class ClusterView:
    """A node's view of its cluster, as told to a node that probes it."""

    state: str
    """`Raft.state_name`."""
    term: int
    leader_id: str | None
    leader_addr: str | None
    members: tuple[Member, ...]
    last_index: int = field(default=0, validator=and_(ge(0), le(MAX_INDEX)))
    gives_way: bool = False
    """True if this cluster yields to a duplicate one (`node.cluster.duplicate_cluster`)."""
    asks_nobody: bool = False
    """True if the node has no peers that it could probe for other clusters."""


@frozen(order=True)
class ClusterClaim:
    """Ranks two clusters that were bootstrapped separately. The greater claim keeps running.

    Fields compare in their order. A node tells its claim to anybody, even without TLS.
    """

    asks_nobody: bool = False
    """True if the cluster has no peers to probe, so it would never learn that it has to yield."""
    stands: bool = True
    """False if the cluster has yielded before. This keeps a decision stable."""
    members: int = field(default=0, validator=and_(ge(0), le(MAX_NUMBER)))
    entries: int = field(default=0, validator=and_(ge(0), le(MAX_INDEX)))
    """The length of the log if the cluster has one member, and 0 otherwise."""
    cluster_id: str = field(
        default="", validator=_short, order=lambda cluster_id: [-ord(c) for c in cluster_id]
    )
    """The smaller id wins a tie. It is "" for a node without a cluster."""

    @classmethod
    def of(cls, cluster_id: str, view: ClusterView) -> ClusterClaim:
        members = len(view.members)
        entries = view.last_index if members == 1 else 0
        return cls(view.asks_nobody, not view.gives_way, members, entries, cluster_id)


@frozen(kw_only=True)
class Welcome:
    """Accepts a connection. Only a probe gets a `view`. See `LocalIdentity` for the fields."""

    node_id: str = field(validator=_node_id)
    instance_id: str = field(validator=_short)
    cluster_id: str = field(validator=_short)
    incarnation: str = field(validator=_short)
    view: ClusterView | None = None
    settings: str = field(default="", validator=_short)
    protocol_version: int = field(default=PROTOCOL_VERSION, validator=_VERSION)
    lineage: str = field(default="", validator=_short)
    features: int = field(default=FEATURES, validator=_VERSION)
    may_lead: bool = True
    utc_ms: int = field(default=0, validator=and_(ge(0), le(MAX_TIME_MS)))
    version: str = field(default="", validator=_label)
    build: str = field(default="", validator=_label)

    @property
    def machine(self) -> str:
        """The name of an embedded node's state machine, or "" for a daemon."""
        return self.settings.partition("/")[2]


def welcome_of(me: LocalIdentity, view: ClusterView | None) -> Welcome:
    return Welcome(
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
        version=me.version,
        build=me.build,
    )


@frozen
class Rejection:
    """Refuses a connection, with a `code` for `error_of` and a `message` for both operators."""

    code: str
    message: str


@frozen
class KeyRejection(Rejection):
    """The sender's certificate was revoked by the committed configuration at `index` and `term`."""

    index: int = field(validator=and_(ge(0), le(MAX_INDEX)))
    term: int = field(validator=and_(ge(0), le(MAX_NUMBER)))


@frozen
class PlaintextRejection(Rejection):
    """A TLS node's answer to a plaintext hello, with the `claim` of its cluster."""

    claim: ClusterClaim


Handshake: TypeAlias = Hello | Welcome | Rejection

_CODEC: Codec[Handshake] = Codec(
    {1: Hello, 3: Rejection, 4: KeyRejection, 5: PlaintextRejection, 6: Welcome}
)


class KeyRevoked(TLSFailed):
    """A member has refused this node's certificate as revoked. Details: `index`, `term`."""


class UnverifiedClaim(TLSFailed):
    """TLS failed, and the node sent `claim` in plaintext, where anybody could have forged it."""

    def __init__(self, why: NefiaError, claim: ClusterClaim) -> None:
        super().__init__(why.message, hint=why.hint)
        self.claim = claim


class PeerTooOld(NewerFormat):
    """The process `incarnation` has a feature level below `OLDEST_LEVEL`."""

    def __init__(self, welcome: Welcome, me: str) -> None:
        super().__init__(
            f"{welcome.node_id} runs nefia {welcome.version}, which is too old to run beside "
            f"{me}: {HOW_TO_UPGRADE}"
        )
        self.incarnation = welcome.incarnation


class VersionMismatch(Malformed):
    """The two sides share no version of the protocol."""


def encode(value: Handshake) -> bytes:
    return _PREAMBLE.pack(_MAGIC, PROTOCOL_VERSION, OLDEST_VERSION) + _CODEC.encode(value)


def decode(body: bytes) -> Handshake:
    """Decode a handshake. Raises Malformed, or its subclass VersionMismatch, which is answered."""
    if len(body) < _PREAMBLE.size or not body.startswith(_MAGIC):
        raise Malformed("this is not a nefia handshake")
    _, newest, oldest = _PREAMBLE.unpack_from(body)
    if newest < OLDEST_VERSION or oldest > PROTOCOL_VERSION:
        raise VersionMismatch(
            f"one side speaks the protocol versions {oldest} to {newest} and the other "
            f"{OLDEST_VERSION} to {PROTOCOL_VERSION}: {HOW_TO_UPGRADE}"
        )
    return _CODEC.decode(body[_PREAMBLE.size :])


def check_hello(hello: Hello, me: LocalIdentity, recorded_instance: str) -> Rejection | None:
    """Return why the accepting side refuses `hello`, or None.

    `recorded_instance` is the sender's data directory according to the configuration, or "".

    * Two lineages of a cluster never talk to each other, because each may have its own majority.
    * A node without a cluster accepts Raft messages from any cluster, since that is how it is
      added.
    * A node of this cluster with another data directory than the recorded one was added again while
      this node was offline. It may be the leader from which this node has to learn that, so it is
      accepted, but its answers do not count (`acceptor`).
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
            f"{peer} does not belong to a cluster yet, so it can only probe this node",
        ),
    )


def check_welcome(welcome: Welcome, hello: Hello) -> Rejection | None:
    """Return why the dialling side, which sent `hello`, refuses `welcome`, or None."""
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
            differ(welcome.instance_id, hello.expected_instance) and not welcome.cluster_id,
            "other_instance",
            _wiped_message(peer),
        ),
        (
            hello.purpose == RAFT and not welcome.cluster_id,
            "no_cluster",
            f"{peer} has not adopted the cluster id {hello.cluster_id}",
        ),
    )


_Rule: TypeAlias = tuple[bool, str, str]
"""True if the rule is broken, then the code and the message of the resulting `Rejection`."""


def _first(*rules: _Rule) -> Rejection | None:
    return next((Rejection(code, message) for broken, code, message in rules if broken), None)


def differ(one: str, other: str) -> bool:
    """Return whether two ids are both known and different. An empty id is unknown."""
    return bool(one and other and one != other)


def _of_one_cluster(peer: Hello | Welcome, me: LocalIdentity | Hello) -> tuple[_Rule, _Rule]:
    return (
        (
            differ(peer.cluster_id, me.cluster_id),
            "other_cluster",
            f"{peer.node_id} belongs to the cluster {peer.cluster_id} and {me.node_id} to "
            f"{me.cluster_id}; to move a node, empty its data directory and add it to the other "
            "cluster",
        ),
        (
            bool(peer.cluster_id and me.cluster_id) and peer.lineage != me.lineage,
            "other_lineage",
            f"{peer.node_id} has the lineage {peer.lineage or 'original'} of this cluster, and "
            f"{me.node_id} has {me.lineage or 'original'}: the cluster was recovered without one "
            "of them. Stop the node that was left out, empty its data directory, and add it again",
        ),
    )


def _wiped_message(node_id: str) -> str:
    return (
        f"{node_id} has another data directory than the one this cluster knows (it was wiped or "
        f"replaced), so it may have forgotten votes and changes: remove {node_id} and add it "
        "again, on the leader, with nefia cluster remove-peer and add-peer. If no leader can be "
        f"elected without {node_id}, see nefia cluster recover"
    )


def tls_required(claim: ClusterClaim) -> Rejection:
    """Return the plaintext answer of a TLS node to a plaintext hello."""
    return PlaintextRejection(
        "tls",
        "that node speaks TLS, and this one does not: give this node a certificate, and set "
        "tls_enabled",
        claim,
    )


class OtherLineage(OtherCluster):
    """The two nodes were separated by `nefia cluster recover`."""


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
    """Return the error for the dialling side. An unknown code becomes PeerUnreachable."""
    # The text is untrusted, and must not control a terminal.
    message = "".join(c if is_printable(c) else "?" for c in refusal.message)
    if isinstance(refusal, KeyRejection):
        return KeyRevoked(f"{address}: {message}", index=refusal.index, term=refusal.term)
    return _ERRORS.get(refusal.code, PeerUnreachable)(f"{address}: {message}")
