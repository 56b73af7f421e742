"""Entries that the first release wrote (log format 3), and the rules by which they are applied.

Clients have acted on the answers to those entries, and a node with a snapshot of that release has
to hold the same state as a node that replays them. So the migration gives them a type byte of their
own (`codec.FORMAT3_BATCH_BYTE`), and while `Machine` applies one, the attribute `format3` of the
queue, the sessions and the requests is true. It selects these rules:

* A claim takes the oldest task of the highest priority, in whichever queue, and its answer is
  bounded by the `size_bytes` of the tasks.
* The default back-off starts at a second and doubles.
* One change expires a fixed number of records, whatever their size.
* Only pushed payloads are bounded in bytes. Sessions and request ids are bounded in number.
* Fingerprints of claims and events have fewer fields, and a repeated claim is not marked.

These rules never change. fixtures/releases/e82f0cb holds the states that they must produce.
"""

from nefia.state.commands import Batch, Change, ClaimTasks, ClaimTasksV4, Command, RecordEvent

BACKOFF_MS = (*(1000 << doublings for doublings in range(10)), 600_000)


class Format3Change(Change, frozen=True):
    """A change that the first release proposed."""


class Format3Batch(Batch, frozen=True):
    changes: tuple[Format3Change, ...]


def content(command: Command) -> object:
    """Return what the first release hashed into the fingerprint of this request."""
    if (type(command) is ClaimTasks or type(command) is ClaimTasksV4) and not command.or_no_host:
        return command.worker, command.queue, command.host, command.lease_ms, command.limit
    if type(command) is RecordEvent:
        return command.kind, command.node_id, command.term, command.detail, command.reason
    return command.content()
