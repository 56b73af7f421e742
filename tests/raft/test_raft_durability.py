"""No message is sent before the state that it depends on is durable (Raft paper, figure 2)."""

from attrs import define, field

from nefia.raft.configuration import Configuration
from nefia.raft.durability import Durability
from nefia.raft.effects import Write
from nefia.raft.entries import Entry, HardState, SnapshotMeta
from nefia.raft.log import Log
from nefia.raft.messages import AppendEntries, AppendReply, Message, VoteReply
from tests.raft.raft_cluster import Cluster, members

TERM = 3


def vote(term: int = TERM) -> VoteReply:
    return VoteReply(sender="a", recipient="b", term=term, granted=True)


def reply(match_index: int) -> AppendReply:
    return AppendReply(
        sender="a", recipient="b", term=TERM, round=1, success=True, match_index=match_index
    )


@define
class Disk:
    """A log and its durability tracker, driven directly by a test."""

    log: Log = field(factory=Log)
    durability: Durability = field(factory=lambda: Durability(0))

    def append(self, *terms: int) -> None:
        first = self.log.last_index + 1
        self.log.append([Entry(first + i, term) for i, term in enumerate(terms)])
        self.durability.log_changed(first)

    def truncate(self, index: int) -> None:
        self.log.truncate_from(index)
        self.durability.log_changed(index)

    def write(self) -> Write | None:
        return self.durability.next_write(0.0, HardState(TERM), self.log)

    def finish(self, write: Write | None) -> list[Message]:
        assert write
        return self.durability.persisted(write.sequence, TERM)


def test_a_vote_waits_until_term_and_vote_are_durable() -> None:
    disk = Disk()
    disk.durability.hard_state_changed()
    assert disk.durability.send(vote()) == []
    assert not disk.durability.hard_state_is_durable
    write = disk.write()
    assert write
    assert write.hard_state == HardState(TERM)
    assert disk.finish(write) == [vote()]
    assert disk.durability.hard_state_is_durable
    assert disk.durability.send(vote()) == [vote()]


def test_an_acknowledgement_waits_for_its_entries_only() -> None:
    disk = Disk()
    disk.append(1, 1)
    disk.finish(disk.write())
    disk.append(1)
    assert disk.durability.send(reply(2), 2) == [reply(2)]
    assert disk.durability.send(reply(3), 3) == []
    assert disk.finish(disk.write()) == [reply(3)]


def test_changes_during_a_write_wait_for_the_next_write() -> None:
    disk = Disk()
    disk.append(1)
    first = disk.write()
    disk.append(1)
    assert disk.durability.send(reply(2), 2) == []
    assert disk.write() is None
    assert disk.finish(first) == []
    assert disk.durability.durable_index == 1
    second = disk.write()
    assert second
    assert [entry.index for entry in second.entries] == [2]
    assert disk.finish(second) == [reply(2)]


def test_a_hard_state_changed_during_a_write_is_not_durable() -> None:
    disk = Disk()
    disk.append(1)
    first = disk.write()
    disk.durability.hard_state_changed()
    assert disk.durability.send(vote()) == []
    assert disk.finish(first) == []
    assert not disk.durability.hard_state_is_durable
    assert disk.finish(disk.write()) == [vote()]


def test_entries_replaced_during_their_write_are_not_durable() -> None:
    disk = Disk()
    disk.append(1, 1, 1)
    first = disk.write()
    disk.truncate(2)
    disk.append(2, 2)
    disk.finish(first)
    assert disk.durability.durable_index == 1
    second = disk.write()
    assert second
    assert [(entry.index, entry.term) for entry in second.entries] == [(2, 2), (3, 2)]
    disk.finish(second)
    assert disk.durability.durable_index == 3


def test_one_write_takes_all_pending_changes() -> None:
    disk = Disk()
    disk.append(1)
    disk.append(2)
    disk.truncate(2)
    disk.append(3, 3)
    write = disk.write()
    assert write
    assert [(entry.index, entry.term) for entry in write.entries] == [(1, 1), (2, 3), (3, 3)]
    disk.finish(write)
    assert disk.write() is None


def test_a_snapshot_replaces_pending_entries() -> None:
    disk = Disk()
    disk.append(1, 1)
    first = disk.write()
    snapshot = SnapshotMeta(10, 2, Configuration(), 0)
    disk.log.reset(snapshot)
    disk.durability.log_replaced(snapshot)
    assert disk.durability.send(reply(10), 10) == []
    assert disk.finish(first) == []
    assert disk.durability.durable_index == 0
    second = disk.write()
    assert second
    assert (second.snapshot, second.entries) == (snapshot, ())
    assert disk.finish(second) == [reply(10)]
    assert disk.durability.durable_index == 10


def test_messages_of_an_old_term_are_dropped() -> None:
    disk = Disk()
    disk.durability.hard_state_changed()
    disk.durability.send(vote(term=TERM - 1))
    disk.durability.send(vote())
    assert disk.finish(disk.write()) == [vote()]


def test_applied_entries_are_not_compacted_before_they_are_durable() -> None:
    """Others can commit an entry that this node has yet to write."""
    cluster = Cluster(members("abc"))
    leader, follower = cluster.elect("a"), cluster["b"]
    durable_index = follower.durability.durable_index
    append = AppendEntries(
        sender="a",
        recipient="b",
        term=leader.term,
        prev_log_index=durable_index,
        prev_log_term=follower.log.last_term,
        entries=(Entry(durable_index + 1, leader.term, b"x"),),
        commit_index=durable_index + 1,
        round=1,
    )
    follower.step(cluster.now, append)
    follower.step(cluster.now, append)  # Without new entries, it applies although it is writing.
    follower.take()
    assert follower.applied_index == durable_index + 1
    follower.compact(cluster.now, follower.applied_index)
    assert follower.log.base_index == durable_index
