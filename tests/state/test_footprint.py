"""Each kind of record counts at least one and a half times what Python allocates for it."""

import gc
import tracemalloc
from base64 import b64encode

import pytest
from msgspec.structs import astuple, replace

from nefia.base.feature_levels import LEVEL_OF_0_11, LEVEL_OF_0_12, SAFE_DEFAULTS_LEVEL
from nefia.state import codec
from nefia.state import commands as c
from nefia.state.machine import Machine
from nefia.state.queue import expiry
from nefia.state.records import ClientSettings, PeerSighting, Refusal
from tests.state.dying import at_level
from tests.state.filling import CLAIM, LARGE, limited, push, reloaded
from tests.state.state_driver import DAY_MS, NEW_SESSION

pytestmark = pytest.mark.release

COUNT = 150
NOISE_BYTES = 8 * 1024


def long(n, size_bytes):
    """Return the text that takes most memory: one wide character makes Python use four bytes for
    each."""
    return f"😀{n}".ljust(size_bytes - 3, "x")


def finished(n, answer, worker="worker", **fields):
    claim = replace(CLAIM, worker=worker)
    return [push(max_attempts=1, **fields), claim, answer(str(n + 1), n + 1)]


def ack(result):
    return lambda task_id, token: c.AckTask(task_id, token, result)


def fail(error):
    return lambda task_id, token: c.FailTask(task_id, token, error, None)


def session(n, **fields):
    return [replace(NEW_SESSION, id=f"{n:016x}", **fields), c.TouchSession(f"{n:016x}")]


def peer(n):
    key = b64encode(n.to_bytes(8).ljust(32, b"\0")).decode()
    return [c.AddTunnelPeer("wg0", f"peer-{n}", key, (f"10.7.{n // 200}.{n % 200}/32",), bytes(48))]


def peer_with_profile(n, routes):
    client = ClientSettings(tuple(f"10.{n % 200}.{i}.0/24" for i in range(routes)), (f"d{n}.org",))
    return [c.AddTunnelPeerV4(*astuple(*peer(n)), owner=f"Owner {n}", group=f"g{n}", client=client)]


def logged(n):
    """Give a device a day's entries, each from an address that no other entry has."""
    [added] = peer(n)
    endpoints = (f"[2001:db8:1111:2222:3333:4444:{n:x}:{i:x}]:51820" for i in range(1, 21))
    seen = tuple(PeerSighting("wg0", added.public_key, each, 1000 + n) for each in endpoints)
    return [c.SetLogRetention(DAY_MS), added, *(c.RecordSightings((each,)) for each in seen)]


SHAPES = {
    "tiny": lambda n: [push()],
    "large": lambda n: [push(LARGE)],
    "priorities": lambda n: [push(priority=n + 1)],
    "queues": lambda n: [push(queue=f"q{n}")],
    "hosts": lambda n: [push(host=f"h{n}", delay_ms=DAY_MS)],
    "long names": lambda n: [push(queue=long(n, 128), host=long(n, 255), key=long(n, 256))],
    "done": lambda n: finished(n, ack(b"null"), f"worker-{n}"),
    "done by one worker": lambda n: finished(n, ack(b"null")),
    "done by long names": lambda n: finished(n, ack(b"null"), f"{n}".ljust(128, "w")),
    "done with keys": lambda n: finished(n, ack(b"null"), key=f"{n}".ljust(256, "k")),
    "results": lambda n: finished(n, ack(LARGE)),
    "errors": lambda n: finished(n, fail("e" * 4000)),
    "wide errors": lambda n: finished(n, fail(long(n, 4000))),
    "removed": lambda n: [*finished(n, ack(b"1"), payload=LARGE), c.RemoveTasks((str(n + 1),))],
    "sessions": lambda n: session(n, host=f"h{n}"),
    "labels": lambda n: session(n, labels={f"l{i}": f"{n}" for i in range(20)}),
    "paths": lambda n: session(n, cwd=long(n, 4096)),
    "keys": lambda n: [c.PutValue(f"key-{n}", "1")],
    "values": lambda n: [c.PutValue(long(n, 256), long(n, 4000))],
    "slots": lambda n: [c.PutValueInSlot("key", "1", slot=f"{n:064}", counter=2**40)],
    "peers": peer,
    "profiles": lambda n: peer_with_profile(n, 0),
    "routes": lambda n: peer_with_profile(n, 100),
    "connections": logged,
}


@pytest.mark.parametrize("ids", [False, True])
@pytest.mark.parametrize("shape", SHAPES)
@pytest.mark.parametrize("level", [SAFE_DEFAULTS_LEVEL, LEVEL_OF_0_11, LEVEL_OF_0_12])
def test_a_record_counts_more_than_it_takes(level, shape, ids):
    """The records are loaded from a snapshot, where they share the fewest objects."""
    driver = at_level(level, limited(2**30))
    driver.do(c.AdvanceTime())
    empty_bytes = min(bytes_to_load(driver.machine) for _ in range(2)) + NOISE_BYTES
    for n in range(COUNT):
        for step, command in enumerate(SHAPES[shape](n)):
            outcome = driver.do(command, f"{n}-{step}".ljust(128, "r") if ids else "")
            assert not isinstance(outcome, Refusal)
    # A load sometimes rebuilds Python's table of interned strings, which is not part of the state.
    taken_bytes = min(bytes_to_load(driver.machine) for _ in range(2))
    assert 1.5 * (taken_bytes - empty_bytes) <= driver.machine.budget.used_bytes


def test_a_done_task_counts_more_than_it_takes_with_no_time_in_common():
    """Small numbers take no memory in Python, and tasks of one entry share their times."""
    driver = at_level(driver=limited(2**30))
    sizes = []
    for _ in range(2):
        for _ in range(4 * COUNT):
            driver.now_ms += 10
            driver.push(b"null", delay_ms=1)
            driver.now_ms += 10
            task = driver.claim()
            driver.do(c.AckTask(task.id, task.token, b"null"))
        taken_bytes = min(bytes_to_load(driver.machine) for _ in range(2))
        sizes.append((taken_bytes, driver.machine.budget.used_bytes))
    (taken_before, used_before), (taken, used) = sizes
    assert 1.5 * (taken - taken_before) <= used - used_before < 1.9 * (taken - taken_before)


@pytest.mark.parametrize(("keys", "failures"), [(256, 0), (0, 1)], ids=["keys", "rare failures"])
@pytest.mark.parametrize("level", [LEVEL_OF_0_11, LEVEL_OF_0_12])
def test_what_evicted_tasks_leave_counts_more_than_it_takes(level, keys, failures):
    driver = at_level(level, limited(2**30))
    empty_bytes = min(bytes_to_load(driver.machine) for _ in range(2)) + NOISE_BYTES
    failed = b'{"exit_code":1,"output":"","omitted_bytes":0}'
    for block in range(11):
        tasks = [c.NewTask(b"1", key=f"{block}-{n}" if n < keys else "") for n in range(256)]
        driver.do(c.PushTasks(tuple(tasks)))
        for n, task in enumerate(driver.claims(limit=256)):
            driver.now_ms += 1
            driver.do(c.AckTask(task.id, task.token, failed if n < failures else b"1"))
    for _ in range(3):
        expiry.evict(driver.machine._queue, 2**30, driver.now_ms + DAY_MS // 2)
    assert len(driver.machine.list_tasks()[0]) == 11 * failures
    taken_bytes = min(bytes_to_load(driver.machine) for _ in range(2))
    assert 1.5 * (taken_bytes - empty_bytes) <= driver.machine.budget.used_bytes


def bytes_to_load(machine):
    tracemalloc.start()
    try:
        loaded = reloaded(machine)
        taken_bytes, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert loaded.budget.used_bytes == machine.budget.used_bytes
    return taken_bytes


def worked(steps, ids):
    """Return a machine that has decoded and applied 20 entries of 20 changes for each step."""
    machine = Machine()
    machine.apply(1, [c.Change(0, "", c.SetStateLimit(2**30))])
    for number, step in enumerate(steps):
        for entry in range(20):
            now = DAY_MS + machine.applied_index
            changes = [
                c.Change(now, f"{number}-{n:032}" if ids else "", step(n))
                for n in range(20 * entry + 1, 20 * entry + 21)
            ]
            payload = codec.batch_of([codec.encode_change(change) for change in changes])
            machine.apply(machine.applied_index + 1, codec.decode_batch(payload).changes)
    machine.digest()
    return machine


@pytest.mark.parametrize("ids", [False, True])
@pytest.mark.parametrize("count", [1, 3], ids=["pending", "done"])
def test_a_loaded_state_is_about_as_small_as_the_one_that_was_applied(count, ids):
    steps = (
        lambda n: push(b'"%064d"' % n, key=f"key-{n}" if ids else ""),
        lambda n: replace(CLAIM, lease_ms=DAY_MS),
        lambda n: c.AckTask(str(n), n, b"null"),
    )
    applied_bytes, machine = allocated(lambda: worked(steps[:count], ids))
    loaded_bytes = min(allocated(lambda: reloaded(machine))[0] for _ in range(2))
    assert loaded_bytes < 1.1 * applied_bytes


def allocated(build):
    """Return the bytes that `build` leaves allocated, and its result.

    A collection empties Python's free lists, whose objects would be counted by chance.
    """
    gc.collect()
    tracemalloc.start()
    try:
        built = build()
        gc.collect()
        return tracemalloc.get_traced_memory()[0], built
    finally:
        tracemalloc.stop()
