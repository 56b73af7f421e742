"""The size with which each record counts against the state limit (see `memory_limit`).

A record counts at least one and a half times the memory that it takes. A follower holds two states
while it installs a snapshot, and both must fit into twice the limit with their reserves.

Every node must count in the same way, so these figures are part of feature level 3 and change only
with a later level. `tests/state/test_footprint.py` compares them with what Python allocates.
"""

from collections.abc import Iterable

from nefia.api.hub.plain_settings import plain_settings
from nefia.state.commands import NewTask, OpenSession, PutValue
from nefia.state.records import (
    DONE,
    LEASED,
    NUMBER_BYTES,
    PENDING,
    AnswerOutcome,
    ApplicationOutcome,
    Grant,
    Identity,
    KeyValue,
    KvOutcome,
    LeasesOutcome,
    LoggedConnection,
    Outcome,
    OvertakenOutcome,
    PeerProfile,
    Person,
    PushedOutcome,
    Refusal,
    Session,
    SessionOutcome,
    Slot,
    StoppingOutcome,
    Task,
    TasksOutcome,
    TunnelOutcome,
)

TASK_BYTES = 1280
DONE_BYTES = 704
"""From feature level 11 on, a done task counts this much instead. The rest was for the name of its
worker, which the tasks share. So one done task of each worker still counts `TASK_BYTES`."""
UNFINISHED_BYTES = 2048
"""A task counts this much more until it is finished. Its ack then frees room for the request ids of
the claim and the ack, so a full queue can be drained even if every request has an id."""
INDEXED_BYTES = 768
"""The index entries for a key, or for a priority other than 0. It is part of a task's content."""
BUCKET_BYTES = 6 * 1024
"""The index of one queue, one host, or one pair of both (`queue.index.Bucket`)."""
PERIOD_BYTES = 1536
"""A `Period`, with the longest name of a schedule."""
TABLE_BLOCK_BYTES = 4 * 1024
"""From feature level 12 on, each block of 256 task numbers that has a task counts this much. Where
all successful tasks were evicted, one failed task can keep a whole block."""
SPENT_KEY_BYTES = 512
PACKED_KEY_BYTES = 57
KEY_BLOCK_BYTES = 576
"""From feature level 13 on, a spent key counts the first, and each block of them the second."""
SPENT_QUEUE_BYTES = 1024
"""The name of a queue that has spent keys."""
SUCCESS_BLOCK_BYTES = 768
REDONE_BYTES = 256
"""The mark of a failed task. It is less than the success that has gone for it."""
SESSION_BYTES = 3 * 1024
LABEL_BYTES = 256
KEY_VALUE_BYTES = 512
NETWORK_BYTES = 3 * 1024
"""One network of a tunnel's peer, with the peer itself."""
PROFILE_BYTES = 1024
CLIENT_TEXT_BYTES = 96
"""One route, name server or search domain in a peer's profile."""
GRANT_BYTES = 2048
IDENTITY_BYTES = 1024
LOGGED_CONNECTION_BYTES = 1536
REQUEST_BYTES = 768
SLOT_BYTES = 768
"""A writer's slot, without its last request."""
LEASE_BYTES = 256
"""Each task of the claim that a slot remembers, and each of `PushedOutcome.existing`."""
ANSWERED_TASK_BYTES = 512
"""Each task in the remembered outcome of a request."""

MAX_NEW_TASK_BYTES = 40 * 1024
"""The most that a pushed task counts besides its payload: with three new buckets, the longest names
and a request id."""
MAX_NEW_KEY_BYTES = 8 * 1024
"""The most that a put counts besides its value: with the longest key, a request id and a slot."""
MAX_CHARACTER_BYTES = 12
"""The most that one character of a text counts."""


def weighted(size_bytes: int) -> int:
    """Return one and a half times the size, rounded up so that parts never undercount a sum."""
    return (size_bytes * 3 + 1) // 2


def of_text(text: str) -> int:
    """Python keeps non-ASCII text in two encodings, each of up to four bytes a character."""
    return len(text) if text.isascii() else 8 * len(text)


def of_content(tasks: Iterable[Task]) -> int:
    """Return the bytes that these tasks take beyond the size of an empty task."""
    total = 0
    for task in tasks:
        total += len(task.payload) + len(task.result)
        if task.key or task.priority or task.error:
            total += _of_options(task) + of_text(task.error)
    return total


def of_new_content(new: NewTask) -> int:
    """Return `of_content` for the task that `new` will become."""
    return len(new.payload) + _of_options(new)


def _of_options(task: Task | NewTask) -> int:
    return INDEXED_BYTES * (bool(task.key) + bool(task.priority))


def of_tasks(count: int, unfinished: int, content_bytes: int, buckets: int) -> int:
    fixed_bytes = count * TASK_BYTES + unfinished * UNFINISHED_BYTES + buckets * BUCKET_BYTES
    return fixed_bytes + weighted(content_bytes)


def of_finished(task: Task) -> int:
    """Return what one finished task counts, without what it shares with others."""
    content_bytes = len(task.payload) + len(task.result)
    if task.key or task.priority or task.error:
        content_bytes = of_content((task,))
    return (DONE_BYTES if task.state is DONE else TASK_BYTES) + content_bytes * 3 // 2


def of_passing(task: Task) -> int:
    """Return what a leased task counts without its key, and what a pending task's error counts."""
    if task.state is LEASED:
        content_bytes = len(task.payload) + (of_text(task.error) if task.error else 0)
        return TASK_BYTES + UNFINISHED_BYTES + content_bytes * 3 // 2
    return weighted(of_text(task.error)) if task.error and task.state is PENDING else 0


def of_session(session: Session | OpenSession) -> int:
    texts = session.host, session.root, session.cwd, session.user, session.shell
    text_bytes = sum(map(of_text, (*texts, *session.labels, *session.labels.values())))
    return SESSION_BYTES + LABEL_BYTES * len(session.labels) + weighted(text_bytes)


def of_key_value(pair: KeyValue | PutValue) -> int:
    # After an overwrite, the table and the record each hold a copy of the key.
    return KEY_VALUE_BYTES + weighted(2 * of_text(pair.key) + of_text(pair.value))


def of_profile(profile: PeerProfile) -> int:
    texts = profile.client.texts
    plain = [str(value) for value in plain_settings(profile).values() if value]
    text_bytes = sum(map(of_text, (profile.service, *plain, *texts)))
    fixed_bytes = PROFILE_BYTES + CLIENT_TEXT_BYTES * len(texts)
    rights = profile.last_rights or profile
    people = rights.identity, rights.admitted_by
    return fixed_bytes + weighted(text_bytes) + sum(map(_of_identity, people))


def of_grant(grant: Grant) -> int:
    texts = *grant.client.texts, *grant.claims
    names = grant.service, grant.name, grant.invited_by, grant.owner, grant.group
    text_bytes = sum(map(of_text, (*names, *texts)))
    fixed_bytes = GRANT_BYTES + CLIENT_TEXT_BYTES * len(texts)
    people = grant.identity, grant.invitee, grant.sponsor
    return fixed_bytes + weighted(text_bytes) + sum(map(_of_identity, people))


def of_person(person: Person) -> int:
    texts = person.name, person.group, person.claimed_group or "", *person.former_names
    fixed_bytes = _of_identity(person.identity) + LABEL_BYTES * len(person.former_names)
    return fixed_bytes + weighted(sum(map(of_text, texts)))


def of_logged_connection(entry: LoggedConnection) -> int:
    texts = entry.service, entry.endpoint, entry.name, entry.person_name, *entry.addresses
    text_bytes = sum(map(of_text, texts))
    return LOGGED_CONNECTION_BYTES + weighted(text_bytes) + _of_identity(entry.identity)


def _of_identity(who: Identity | None) -> int:
    return IDENTITY_BYTES + weighted(of_text(who.issuer + who.subject)) if who else 0


def of_outcome(outcome: Outcome) -> int:
    """Return the size of a request with this outcome. Payloads count with their tasks."""
    if type(outcome) is TasksOutcome:
        text_bytes = 0
        for task in outcome.tasks:
            text_bytes += of_text(f"{task.queue}{task.host}{task.key}{task.worker}")
            text_bytes += len(task.result) + (of_text(task.error) if task.error else 0)
        return REQUEST_BYTES + ANSWERED_TASK_BYTES * len(outcome.tasks) + weighted(text_bytes)
    if type(outcome) is PushedOutcome:
        return REQUEST_BYTES + LEASE_BYTES * len(outcome.existing)
    if type(outcome) is KvOutcome:  # It is frequent too, and `match` is slow.
        return REQUEST_BYTES
    match outcome:
        case LeasesOutcome(leases):
            return REQUEST_BYTES + LEASE_BYTES * len(leases)
        case OvertakenOutcome(overtaken=numbers) | StoppingOutcome(stopping=numbers):
            return REQUEST_BYTES + NUMBER_BYTES * len(numbers)
        case SessionOutcome(session):
            return REQUEST_BYTES + of_session(session)
        case TunnelOutcome(peer):
            return REQUEST_BYTES + NETWORK_BYTES + LABEL_BYTES * len(peer.allowed_ips)
        case ApplicationOutcome(result) | AnswerOutcome(result):
            return REQUEST_BYTES + weighted(len(result))
        case Refusal(_, message):
            return REQUEST_BYTES + LABEL_BYTES + weighted(of_text(message))
    return REQUEST_BYTES


def of_slot(slot: Slot) -> int:
    return SLOT_BYTES + of_outcome(slot.last.outcome)


def of_pushed_outcome(tasks: Iterable[NewTask]) -> int:
    """Return `of_outcome` for a push of these tasks, before it is applied."""
    names = [of_text(f"{new.queue}{new.host}{new.key}") for new in tasks]
    return REQUEST_BYTES + ANSWERED_TASK_BYTES * len(names) + weighted(sum(names))


def of_orphan(task: Task) -> int:
    """Return the size of a removed task's payload, which remembered outcomes still hold."""
    return weighted(len(task.payload))
