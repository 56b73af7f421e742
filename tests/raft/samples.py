"""Sample messages and states of the Raft core."""

from typing import Any

from attrs import evolve

from nefia.raft.configuration import Configuration
from nefia.raft.entries import Entry, Payload, SnapshotMeta
from nefia.raft.messages import AppendEntries, InstallSnapshot
from nefia.raft.progress import Mode, Progress
from tests.raft.raft_cluster import members


def replicating(match_index: int = 10) -> Progress:
    progress = Progress(next_index=match_index + 1)
    progress.matched(match_index)
    assert progress.mode is Mode.REPLICATE
    return progress


TERM = 2
"""The term in which `a` leads. The log has entries 1 (the members), 2 (the no-op) and 3."""
FROM: dict[str, Any] = {"sender": "x", "recipient": "b", "term": TERM}
NEXT: dict[str, Any] = {"sender": "x", "recipient": "b", "term": TERM + 1}
PLACE = SnapshotMeta(9, TERM, members("abc"), 1)


def heartbeat(said: dict[str, Any], **fields: Any) -> AppendEntries:
    nothing: dict[str, Any] = {"prev_log_index": 0, "prev_log_term": 0, "entries": ()}
    return AppendEntries(**{**nothing, "commit_index": 0, "round": 1, **said, **fields})


def install(place: SnapshotMeta, **fields: Any) -> InstallSnapshot:
    return InstallSnapshot(**NEXT | fields, snapshot=place, round=1)


def entries(first: int, *terms: int) -> tuple[Entry, ...]:
    return tuple(Entry(first + i, term, b"lie") for i, term in enumerate(terms))


def why_unsupported(index: int, payload: Payload) -> str:
    """Answer like a driver that knows feature level 0 and no command of a later version."""
    level = payload.features if isinstance(payload, Configuration) else 0
    return f"entry {index}, which is unknown" if payload == b"newer" or level else ""


NEWER = Configuration(tuple(evolve(each, features=1) for each in members("abc").members))
