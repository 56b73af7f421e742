"""The fixed bounds on sizes, counts and durations in the replicated state.

They apply to a command before it is proposed (`commands.validate`), and to every record that comes
from outside (`records`). A bound may be raised in a new feature level, but never lowered: a value
that was accepted once must be valid in every later snapshot. The bounds of the whole state are
enforced while commands are applied, so all nodes of a cluster must have the same ones.
"""

from nefia.api.values import MAX_ATTEMPTS as MAX_ATTEMPTS
from nefia.api.values import MAX_CLAIM_TASKS as MAX_CLAIM_TASKS
from nefia.api.values import MAX_DELIVERY_BYTES as MAX_DELIVERY_BYTES
from nefia.api.values import MAX_EVENTS as MAX_EVENTS
from nefia.api.values import MAX_KEY_BYTES as MAX_KEY_BYTES
from nefia.api.values import MAX_PAGE_RECORDS as MAX_PAGE_RECORDS
from nefia.api.values import MAX_PAYLOAD_BYTES as MAX_PAYLOAD_BYTES
from nefia.api.values import MAX_PRIORITY as MAX_PRIORITY
from nefia.api.values import MAX_REASON_CHARACTERS as MAX_REASON_CHARACTERS
from nefia.api.values import MAX_VALUE_BYTES as MAX_VALUE_BYTES

SECOND_MS = 1_000
HOUR_MS = 3_600 * SECOND_MS
DAY_MS = 24 * HOUR_MS

# Bounds of one command.

MAX_LEVELS = 200
"""The nesting depth of JSON arrays and objects. It is at least that allowed in a request."""
MAX_RESULT_BYTES = 256 * 1024
MAX_ERROR_BYTES = 16 * 1024
SHORT_TEXT_BYTES = 256
"""A result or error up to this size may use the room that is kept for unfinished tasks."""
MAX_NAME_BYTES = 128
"""The size of the name of a queue, user, worker or label."""
MAX_HOST_BYTES = 255
MAX_PATH_BYTES = 4096
MAX_LABELS = 64
MAX_LABEL_BYTES = 1024
MAX_REQUEST_ID_BYTES = 128
MAX_PUSH_TASKS = 1_000
MAX_PUSH_BYTES = 1024 * 1024
MAX_SWEPT_TASKS = 1_000
MAX_RESTORE_PART_BYTES = 1024 * 1024
MAX_MEMORY_BYTES = 4096
"""The size of one value that a service stores with `Remember`."""
MAX_MACHINE_NAME_BYTES = 40
"""The size of an embedded state machine's name. The handshake has no room for more."""
MAX_APPLICATION_BYTES = 512 * 1024
"""The size of a command for an embedded state machine."""
MAX_COUNTED = 2**63 - 1
"""The largest term, token or task number. msgpack and all file formats can hold it."""
MAX_RESTORED = 2**53 - 1
"""The largest counter of a restored state. It leaves room to count on from there."""
MAX_TIME_MS = 110 * 365 * DAY_MS
"""The latest time in a record. A leader may stamp up to 100 years (`raft.validation`), and a
session lasts up to ten more. Every time must convert to a date."""
MAX_RESTORED_MS = 50 * 365 * DAY_MS
"""The latest cluster time of a restored state. It leaves room to count on from there."""
MAX_UTC_MS = 253_000_000_000_000
"""The latest wall-clock time, in the year 9987."""
DEFAULT_RETENTION_MS = DAY_MS
DEFAULT_SESSION_GC_MS = 5 * 60 * SECOND_MS
MAX_DETAIL_CHARACTERS = 500
"""The length of a history event's detail."""
CODED_PREFIX, MAX_CODED_CHARACTERS = '{"code":', 2_000
"""The beginning and the length of a detail that is a code with its data (`cluster.events`)."""
MAX_HANDLE_BYTES = 128
MAX_DELAY_MS = 365 * DAY_MS
MAX_PERIOD_MS = 32 * DAY_MS
"""The longest period of a schedule: a month, with room for a change of the clocks."""
MIN_LEASE_MS = SECOND_MS
MAX_LEASE_MS = DAY_MS
MIN_SESSION_ID_DIGITS = 8
MAX_SESSION_ID_DIGITS = 64
MAX_TASK_ID_DIGITS = 20
MAX_LIFETIME_MS = 10 * 365 * DAY_MS
MIN_RETENTION_MS = 60 * SECOND_MS
MAX_RETENTION_MS = 365 * DAY_MS

# Bounds of one answer.

MAX_ANSWER_BYTES = 512 * 1024
"""A page or a batch of claimed tasks ends early at this size, so that no answer exceeds 1 MiB."""

# Bounds of the whole state.

MIN_STATE_LIMIT_BYTES = 1024**2
MAX_STATE_LIMIT_BYTES = 1024**4
"""The range of `state_limit` (see `memory_limit`). The bounds below apply in addition."""
MAX_MEMORIES = 4_096
RESERVED_MEMORIES = 1_024
"""Extra room for nefia's own values, so that services cannot prevent a node from being drained."""
MAX_SESSIONS = 100_000
MAX_SESSIONS_BYTES = 1024**3
"""The sum of `Session.size_bytes`: 100,000 sessions with a kilobyte of text each."""
MAX_SLOT_BYTES = 64
MAX_KV_KEYS = 250_000
MAX_KV_BYTES = 1024**3
"""What the key-value store may count (`footprint.of_key_value`)."""
MAX_TASKS_BYTES = 4 * 1024**3
"""The sum of `Task.size_bytes`, including finished tasks: two million small ones."""
MAX_GROWN_TASKS_BYTES = 2 * MAX_TASKS_BYTES
"""The same sum with later results and errors. It is higher so that a full queue can be drained."""
MAX_NAMED_BYTES = 8 * 1024**2
"""The size of the tasks that one command names by id or key. Applying it takes time for each byte,
and its outcome must fit into one chunk of a snapshot."""
MAX_REQUESTS = 1_000_000
MAX_REQUESTS_BYTES = 2 * 1024**3
"""The sum of `Request.size_bytes`: a million outcomes with a task of a kilobyte each."""
REQUEST_MEMORY_MS = HOUR_MS
RESULT_MEMORY_MS = 60 * SECOND_MS
"""How long a successful task stays at least, so that its producer can read the result."""
OUTCOME_MEMORY_MS = 10 * SECOND_MS
"""The same for a task whose result is `null`."""
SUCCESS_MEMORY_MS = 600 * SECOND_MS
"""How long after its eviction the state still knows that such a task has succeeded."""
KEY_MEMORY_MS = DAY_MS
"""How long a key is held after its task has finished, unless its queue has chosen less."""
MIN_KEY_MEMORY_MS = 60 * SECOND_MS
MAX_KEY_LIFETIMES = 1024
"""So many queues may have a lifetime of their own for their keys."""
MIN_LEASES = 64
"""So many tasks may be leased at once under any limit. One worker claims as many ahead."""
MAX_FINISHED_TASKS = 1_000_000
"""From feature level 12 on, the finished tasks' half of `MAX_TASKS_BYTES`, as a number."""
MAX_EXPIRIES_PER_APPLY = 1_000
"""The `effort` that one change spends on expiring each kind of record. It is as much as one command
can add, so overdue records do not pile up."""
EFFORT_BYTES = 8 * 1024

assert max(MAX_PUSH_TASKS, MAX_CLAIM_TASKS, MAX_SWEPT_TASKS) <= MAX_EXPIRIES_PER_APPLY


def effort(size_bytes: int) -> int:
    """Return the cost of changing a record of this size, in units of one small record."""
    return 1 + size_bytes // EFFORT_BYTES
