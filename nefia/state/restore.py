"""Replaces the state with a saved snapshot, through the log (`nefia snapshot restore`).

The command splits the snapshot into steps and sends them with the action `snapshot_restore`. On
every node, these entries build a second state beside the current one, and the last step swaps it in
between two changes. So the restore is atomic even if the leader changes, and a node that was down
gets it like any other entries. The incomplete state is in no snapshot or digest. No snapshot is
taken while it exists, so the log always has it.
"""

from base64 import b64decode, b64encode
from collections import defaultdict
from collections.abc import Iterable, Iterator
from typing import TypeAlias

import msgspec

from nefia.base.errors import InvalidArgument
from nefia.state.commands import (
    BeginRestore,
    EndRestore,
    RestorePart,
    RestoreRecords,
    RestoreTunnelPeers,
    RestoreTunnelPeersV3,
    RestoreTunnelPeersV4,
)
from nefia.state.commands.cluster import VpnInRestore
from nefia.state.consistency import Consistency, check_unique, checked
from nefia.state.kv import KvStore
from nefia.state.levels import packer, trimmed
from nefia.state.limits import MAX_GROWN_TASKS_BYTES, MAX_SESSIONS_BYTES
from nefia.state.queue.tasks import Queue
from nefia.state.records import (
    KINDS,
    RECORD_OVERHEAD_BYTES,
    AboutTasks,
    Counters,
    DisabledKey,
    KeyValue,
    PeerProfile,
    Period,
    Record,
    Session,
    Task,
    TunnelAccess,
    TunnelDefaults,
    TunnelPeer,
    TunnelRecord,
)
from nefia.state.sessions import Sessions
from nefia.state.tunnels.validation import (
    MAX_ALL_KEYS,
    MAX_CLIENT_TEXTS,
    MAX_DEFAULTS,
    MAX_KEPT_ADDRESSES,
    MAX_LIVE_NETWORKS,
    MAX_NETWORKS_TO_REMOVE,
)

Part: TypeAlias = (
    RestorePart | RestoreTunnelPeers | RestoreTunnelPeersV3 | RestoreTunnelPeersV4 | RestoreRecords
)
Step: TypeAlias = BeginRestore | Part | EndRestore

PART_BYTES = 64 * 1024
"""A part ends with the record that reaches this size. Applying it takes a few milliseconds."""
MAX_PART_TASKS = 500
MAX_PART_PEERS = 200
MAX_RESTORED_NETWORKS = (
    MAX_LIVE_NETWORKS + MAX_NETWORKS_TO_REMOVE + MAX_KEPT_ADDRESSES * MAX_ALL_KEYS
)
MAX_RESTORED_BYTES = MAX_GROWN_TASKS_BYTES + MAX_SESSIONS_BYTES

_pack = msgspec.msgpack.Encoder().encode
_unpack_step = msgspec.msgpack.Decoder(Step).decode

IDLE_TIMEOUT_MS = 10 * 60_000
"""An incomplete restore is dropped after this long without a step."""


def encode_step(step: Step) -> str:
    return b64encode(_pack(trimmed(step))).decode()


def decode_step(text: str) -> Step:
    """Raises InvalidArgument."""
    try:
        step: Step = _unpack_step(b64decode(text, validate=True))
    except (msgspec.MsgspecError, ValueError) as error:
        raise InvalidArgument(f'"step" is not a valid restore step: {error}') from error
    return step


def steps(
    restore_id: str, records: Iterable[tuple[str, Record]], term: int, vpn: VpnInRestore = "keep"
) -> Iterator[Step]:
    """Yield the steps that restore the sessions, tasks and keys of a snapshot of `term`.

    Its history is left out, because it belongs to another time or cluster. So are its request ids,
    whose changes may not have happened here, and its VPN, unless that is to fill this cluster's.
    Raises DataDamaged.
    """
    source = checked(records)
    _, counters = next(source)
    assert isinstance(counters, Counters)
    yield BeginRestore(
        restore_id=restore_id,
        time_ms=counters.time_ms,
        last_task=counters.last_task,
        last_token=counters.last_token,
        ready_before_ms=counters.ready_before_ms,
        ready_before_task=counters.ready_before_task,
    )
    number = 0
    saved: list[TunnelRecord] = []
    own: list[Record] = []
    for sessions, tasks, periods in _parts(source, saved, own):
        packed = packer(Session)(tuple(sessions)), packer(Task)(tuple(tasks))
        yield RestorePart(restore_id, number, *packed, tuple(periods))
        number += 1
    of_vpn = saved if vpn == "fill" else []
    peers = [each for each in of_vpn if isinstance(each, TunnelPeer)]
    disabled = [each for each in of_vpn if isinstance(each, DisabledKey)]
    settings = [
        each for each in of_vpn if isinstance(each, PeerProfile | TunnelDefaults | TunnelAccess)
    ]
    for first in range(0, max(len(peers), len(disabled)), MAX_PART_PEERS):
        some = slice(first, first + MAX_PART_PEERS)
        yield RestoreTunnelPeersV3(restore_id, number, tuple(peers[some]), tuple(disabled[some]))
        number += 1
    for part in _by_size(settings):
        profiles = tuple([each for each in part if isinstance(each, PeerProfile)])
        defaults = tuple([each for each in part if isinstance(each, TunnelDefaults)])
        access = tuple([each for each in part if isinstance(each, TunnelAccess)])
        yield RestoreTunnelPeersV4(restore_id, number, (), (), profiles, defaults, access)
        number += 1
    others: list[Record] = [*of_vpn, *own]
    for kind in filter(RestoreRecords.carries, KINDS.values()):
        for part in _by_size(each for each in others if type(each) is kind):
            yield RestoreRecords(restore_id, number, kind.stored.kind, _pack(trimmed(tuple(part))))
            number += 1
    yield EndRestore(restore_id, number, max(term, counters.last_token), vpn=vpn)


def _by_size(records: Iterable[Record]) -> Iterator[list[Record]]:
    part: list[Record] = []
    size_bytes = 0
    for record in records:
        if size_bytes >= PART_BYTES or len(part) >= MAX_PART_PEERS:
            yield part
            part = []
            size_bytes = 0
        part.append(record)
        size_bytes += len(_pack(record))
    if part:
        yield part


def _parts(
    records: Iterable[tuple[str, Record]], of_tunnels: list[TunnelRecord], own: list[Record]
) -> Iterator[tuple[list[Session], list[Task], list[Period]]]:
    """Yield the sessions, tasks and periods of each part. Other records go to the two lists."""
    sessions: list[Session] = []
    tasks: list[Task] = []
    periods: list[Period] = []
    size_bytes = 0
    for _, record in records:
        match record:
            case Task():
                tasks.append(record)
                size_bytes += len(record.payload) + len(record.result) + len(record.error)
            case Session():
                sessions.append(record)
                size_bytes += record.size_bytes
            case Period():
                periods.append(record)
                size_bytes += len(record.schedule)
            case TunnelRecord() if record.stored.restore.takes_saved:
                of_tunnels.append(record)
            case _ if isinstance(record, KeyValue | AboutTasks):
                own.append(record)
            case _:
                continue
        if size_bytes >= PART_BYTES or len(tasks) + len(periods) >= MAX_PART_TASKS:
            yield sessions, tasks, periods
            sessions = []
            tasks = []
            periods = []
            size_bytes = 0
    if sessions or tasks or periods:
        yield sessions, tasks, periods


class PendingRestore:
    """The state that an incomplete restore has built so far."""

    def __init__(self, begin: BeginRestore, now: int) -> None:
        self.begin = begin
        self.touched_ms = now
        """The time of the last step."""
        self.parts = self._size_bytes = 0
        counters = Counters(
            applied_index=0,
            time_ms=begin.time_ms,
            last_task=begin.last_task,
            last_token=begin.last_token,
            ready_before_ms=begin.ready_before_ms,
            ready_before_task=begin.ready_before_task,
        )
        self.sessions = Sessions(())
        self.queue = Queue(counters, {})
        self.kv = KvStore((), self.queue)
        self.peers: dict[tuple[str, str], TunnelPeer] = {}
        self.disabled: set[DisabledKey] = set()
        self._profiles: list[PeerProfile] = []
        self._defaults: list[TunnelDefaults] = []
        self._access: list[TunnelAccess] = []
        self._others: list[TunnelRecord] = []
        self._keys: defaultdict[str, set[object]] = defaultdict(set)
        self.level = 2
        """The feature level by whose limits an older entry replaces the tunnels."""
        self._peers_networks = self._client_texts = 0
        self._consistency = Consistency(begin.time_ms, begin.last_task, begin.last_token)

    def is_next(self, part: Part) -> bool:
        return (part.restore_id, part.number) == (self.begin.restore_id, self.parts)

    def add(self, part: Part, now: int) -> None:
        """Raises InvalidArgument for invalid records. The restore cannot continue after that."""
        if isinstance(part, RestorePart):
            self._add_records(part)
        elif isinstance(part, RestoreRecords):
            self._add_others(part)
        else:
            self._add_peers(part)
        self.parts += 1
        self.touched_ms = now

    def _add_peers(self, part: RestoreTunnelPeers) -> None:
        for peer in part.peers:
            peer.check(part.level)
            if (peer.service, peer.public_key) in self.peers:
                raise InvalidArgument(f"The key of the peer {peer.name} is there twice.")
            self.peers[peer.service, peer.public_key] = peer
            self._peers_networks += len(peer.allowed_ips)
        most = MAX_NETWORKS_TO_REMOVE
        if isinstance(part, RestoreTunnelPeersV3):
            most = MAX_RESTORED_NETWORKS
            self.level = part.level
            for key in part.disabled:
                key.check()
            self.disabled.update(part.disabled)
        if max(len(self.peers), len(self.disabled), self._peers_networks) > most:
            raise InvalidArgument("The tunnels have more peers than those of any state.")
        if isinstance(part, RestoreTunnelPeersV4):
            self._add_settings(part)

    def _add_settings(self, part: RestoreTunnelPeersV4) -> None:
        part.check()
        if any((each.service, each.public_key) not in self.peers for each in part.profiles):
            raise InvalidArgument("A profile belongs to no peer.")
        self._profiles += part.profiles
        self._defaults += part.defaults
        self._access += part.access
        self._client_texts += sum([len(each.client.texts) for each in part.profiles])
        if (
            len(self._profiles) > len(self.peers)
            or max(len(self._defaults), len(self._access)) > MAX_DEFAULTS
            or self._client_texts > MAX_CLIENT_TEXTS
        ):
            raise InvalidArgument("The tunnels have more settings than those of any state.")

    def _add_others(self, part: RestoreRecords) -> None:
        part.check()
        if part.kind != KeyValue.stored.kind:  # The store has bounds of its own.
            self._size_bytes += len(part.encoded)
        for record in part.records():
            if isinstance(record, KeyValue):
                self._add_key_value(record)
            elif isinstance(record, AboutTasks):
                self._consistency.check_next(record)
                self.queue.load(record)
            else:
                check_unique(record, self._keys[part.kind])
                self._others.append(record)
        if len(self._keys[part.kind]) > MAX_ALL_KEYS or self._size_bytes > MAX_RESTORED_BYTES:
            raise InvalidArgument("The tunnels have more records than those of any state.")

    def _add_key_value(self, pair: KeyValue) -> None:
        self._consistency.check_key_value(pair)
        if pair.key in self.kv.table.records:
            raise InvalidArgument(f'The key "{pair.key}" is there twice.')
        if not self.kv.store(pair):
            raise InvalidArgument("The key-value store is larger than that of any state.")

    def tunnel_records(self) -> list[TunnelRecord]:
        settings: list[TunnelRecord] = [*self._profiles, *self._defaults, *self._access]
        return [*self.peers.values(), *self.disabled, *settings, *self._others]

    def _add_records(self, part: RestorePart) -> None:
        sessions, tasks = part.records()
        if self._size_bytes > MAX_RESTORED_BYTES:
            raise InvalidArgument(f"No state has more than {MAX_RESTORED_BYTES} bytes.")
        self._size_bytes += sum([each.size_bytes for some in (sessions, tasks) for each in some])
        self._size_bytes += RECORD_OVERHEAD_BYTES * len(part.periods)
        for period in part.periods:
            self._consistency.check_period(period)
        self._consistency.check(sessions, tasks)
        for session in sessions:
            self.sessions.insert(session)
        self.queue.insert(tasks, part.periods)

    @property
    def end_ms(self) -> int:
        """The time at which the restore is abandoned."""
        return self.touched_ms + IDLE_TIMEOUT_MS
