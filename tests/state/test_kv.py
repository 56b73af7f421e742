"""The key-value store: versions, fencing by the term, limits, snapshots and restores."""

from random import Random

import msgspec
import pytest
from msgspec.structs import replace

from nefia.base.errors import DataDamaged, InvalidArgument, LeaseLost, TooLarge
from nefia.raft.configuration import RECOVERED, Configuration, Member, Note
from nefia.raft.timing import first_of_next_epoch
from nefia.state import footprint, kv, limits
from nefia.state.commands import Change, DeleteValue, PutValue, RestoreRecords, validate
from nefia.state.machine import Machine
from nefia.state.records import KeyValue, KvOutcome, Refusal
from nefia.state.restore import decode_step, encode_step, steps
from tests.state.filling import fill, limited, new_id, push, reloaded, used
from tests.state.state_driver import Driver
from tests.tiers import mostly_for_release

pytestmark = pytest.mark.slow

KEY = "importer/cursor"


def put(driver, key=KEY, value="1", request_id="", **conditions):
    """Return the new version."""
    outcome = driver.do(PutValue(key, value, **conditions), request_id)
    assert isinstance(outcome, KvOutcome), outcome
    return outcome.version


def contents(machine):
    return {it.key: it.value for kind, it in machine.snapshot_records() if kind == "key_value"}


def restore_steps(driver, saved):
    *others, end = steps("r", saved, term=1)
    first = first_of_next_epoch(driver.term, driver.machine.last_token, end.first)
    return [decode_step(encode_step(step)) for step in (*others, replace(end, first=first))]


def restore(driver, saved):
    for step in restore_steps(driver, saved):
        assert not isinstance(driver.do(step), Refusal)


# Versions.


def test_a_write_with_a_version_needs_that_version():
    driver = Driver()
    assert driver.refused(PutValue(KEY, "a", if_version=1)) == "conflict"
    first = put(driver, value="a", if_version=0)
    assert driver.refused(PutValue(KEY, "b", if_version=0)) == "conflict"
    second = put(driver, value="b", if_version=first)
    assert driver.refused(PutValue(KEY, "c", if_version=first)) == "conflict"
    assert driver.refused(DeleteValue(KEY, if_version=first)) == "conflict"
    assert driver.machine.kv.find(KEY) == KeyValue(KEY, "b", second)
    assert driver.do(DeleteValue(KEY, if_version=second)) == KvOutcome(second)
    assert driver.refused(DeleteValue(KEY)) == "not_found"


def test_a_version_does_not_repeat_after_a_delete_and_a_snapshot():
    driver = Driver()
    old = put(driver)
    driver.do(DeleteValue(KEY))
    driver.machine = reloaded(driver.machine)
    assert put(driver) > old
    assert driver.refused(PutValue(KEY, "2", if_version=old)) == "conflict"


def test_a_repeated_request_gets_its_first_answer():
    driver = Driver()
    version = put(driver, value="a", request_id="r", if_version=0)
    put(driver, value="b")
    driver.machine = reloaded(driver.machine)
    assert put(driver, value="a", request_id="r", if_version=0) == version
    assert contents(driver.machine) == {KEY: "b"}


# Fencing.


@pytest.mark.parametrize("term", [0, 4, 6])
@pytest.mark.parametrize("write", [PutValue(KEY, "stale"), DeleteValue(KEY)])
def test_a_write_of_another_term_is_refused(write, term):
    driver = Driver(term=5)
    put(driver, value="fresh", term=5)
    assert driver.refused(replace(write, term=term)) == "lease_lost"
    assert contents(driver.machine) == {KEY: "fresh"}


def test_a_deposed_writer_is_never_told_of_a_conflict():
    driver = Driver(term=5)
    version = put(driver, term=5)
    driver.term = 6
    put(driver, term=6)
    error = driver.do(PutValue(KEY, "2", if_version=version, term=5)).to_error()
    assert isinstance(error, LeaseLost)
    assert "Claim" not in error.hint


def test_a_write_that_happened_in_its_term_is_confirmed_in_the_next():
    driver = Driver(term=5)
    version = put(driver, request_id="r", term=5)
    driver.term = 6
    assert put(driver, request_id="r", term=5) == version
    assert put(driver, request_id="r", term=6) == version


def test_a_refusal_of_the_old_term_does_not_reach_the_successor():
    driver = Driver(term=6)
    assert driver.refused(PutValue(KEY, "1", term=5), "row-1") == "lease_lost"
    assert put(driver, request_id="row-1", term=6)


def test_a_restored_value_is_safe_from_the_term_that_still_lasts():
    driver = Driver(term=5)
    saved_version = put(driver, value="saved", term=5)
    saved = list(driver.machine.snapshot_records())
    lost_version = put(driver, value="later", term=5)
    restore(driver, saved)
    assert driver.refused(PutValue(KEY, "straggler", term=5)) == "lease_lost"
    assert driver.machine.kv.find(KEY) == KeyValue(KEY, "saved", saved_version)
    driver.term = first_of_next_epoch(5)
    assert put(driver, term=driver.term, if_version=saved_version) > lost_version


def test_a_write_in_the_entry_that_ends_a_restore_is_refused():
    driver = Driver(term=5)
    *others, end = restore_steps(driver, driver.machine.snapshot_records())
    for step in others:
        driver.do(step)
    changes = [Change(driver.now_ms, "", each) for each in (end, PutValue(KEY, "1", term=5))]
    _, outcome = driver.machine.apply(driver.machine.applied_index + 1, changes, term=5)
    assert outcome.code == "lease_lost"


def test_versions_jump_after_a_recovery():
    """The entries that it has lost may have issued any number of versions."""
    driver = Driver(term=5)
    put(driver)
    term = first_of_next_epoch(5)
    alone = Configuration((Member("n1", "n1:1", voter=True),), Note(RECOVERED, "n1"))
    driver.machine.configure(driver.machine.applied_index + 1, term, alone)
    assert put(driver) > term


# Snapshots and restores.


def test_a_snapshot_is_not_affected_by_later_changes():
    driver = Driver()
    put(driver, "a")
    put(driver, "b")
    digest = driver.machine.digest()
    records = driver.machine.snapshot_records()
    put(driver, "a", "changed")
    put(driver, "c")
    driver.do(DeleteValue("b"))
    assert Machine.from_records(records).digest() == digest


def test_the_digest_covers_the_values():
    one, other = Driver(), Driver()
    put(one, value="a")
    put(other, value="b")
    assert one.machine.digest() != other.machine.digest()


def test_a_restore_replaces_all_keys():
    source = Driver()
    values = {f"key-{n}": "x" * (limits.MAX_VALUE_BYTES if n < 3 else 1) for n in range(450)}
    for key, value in values.items():
        put(source, key, value)
    driver = limited(2**30)
    put(driver, "added since")
    restore(driver, source.machine.snapshot_records())
    assert contents(driver.machine) == values
    assert used(driver) == used(source)
    assert driver.machine.digest() == reloaded(driver.machine).digest()


@pytest.mark.parametrize(
    "pairs",
    [
        [KeyValue("a", "1", 1), KeyValue("a", "2", 2)],
        [KeyValue("a", "1", 3)],
        [KeyValue("", "", 1)],
    ],
    ids=["twice", "from the future", "no key"],
)
def test_invalid_records_are_refused(pairs):
    driver = Driver()
    put(driver)
    put(driver)
    saved = list(driver.machine.snapshot_records())
    with pytest.raises(DataDamaged):
        Machine.from_records([saved[0], *(("key_value", each) for each in pairs)])
    driver.do(restore_steps(driver, saved)[0])
    part = RestoreRecords("r", 0, "key_value", msgspec.msgpack.encode(pairs))
    assert driver.refused(part) == "invalid_argument"


# Limits.


@pytest.mark.parametrize(
    ("command", "error"),
    [
        (PutValue("", "1"), InvalidArgument),
        (PutValue("a\nb", "1"), InvalidArgument),
        (PutValue("é" * 129, "1"), TooLarge),
        (PutValue(KEY, "é" * (limits.MAX_VALUE_BYTES // 2 + 1)), TooLarge),
        (PutValue(KEY, "\ud800"), InvalidArgument),
        (PutValue(KEY, "1", if_version=-1), InvalidArgument),
        (DeleteValue(KEY, term=2**63), InvalidArgument),
    ],
)
def test_an_invalid_write_is_not_proposed(command, error):
    with pytest.raises(error):
        validate(command)


@pytest.mark.parametrize("ids", [False, True])
def test_keys_count_against_the_state_limit(ids):
    driver = limited()
    assert fill(driver, lambda n: PutValue(f"key-{n}", "x" * 20_000), ids=ids) > 50
    usage = driver.machine.budget.usage()
    assert 0.9 * usage.limit_bytes < usage.kv_bytes <= usage.used_bytes <= usage.limit_bytes
    assert "nefia kv delete" in driver.do(PutValue("more", "x" * 20_000)).message
    assert driver.refused(PutValue("more", "x" * 20_000, term=7)) == "lease_lost"
    assert put(driver, "key-0", "y" * 20_000)
    assert isinstance(driver.do(DeleteValue("key-0"), new_id()), KvOutcome)
    assert put(driver, "more", "x" * 10_000, new_id())


def test_the_quick_estimate_of_a_put_is_never_too_low():
    """A node that admitted by it would disagree with a restarted one, which measures its state."""
    driver = Driver()
    value = "é" * 100
    put(driver, "é".ljust(limits.MAX_KEY_BYTES - 1, "k"), value, new_id())
    assert used(driver) <= footprint.MAX_NEW_KEY_BYTES + footprint.MAX_CHARACTER_BYTES * len(value)


def test_the_store_has_fixed_bounds(monkeypatch):
    monkeypatch.setattr(kv, "MAX_KV_KEYS", 2)
    monkeypatch.setattr(kv, "MAX_KV_BYTES", 4_000)
    driver = Driver()
    put(driver, "a")
    put(driver, "b")
    assert driver.refused(PutValue("c", "1")) == "overloaded"
    assert driver.refused(PutValue("b", "x" * 4_000)) == "overloaded"
    assert put(driver, "b", "2")


def test_a_page_ends_before_its_answer_is_too_long():
    driver = Driver()
    for key in "abc":
        put(driver, key, "\0" * limits.MAX_VALUE_BYTES)
    page, cursor = driver.machine.kv.page("", 100, "")
    assert ([each.key for each in page], cursor) == (["a"], "a")


# Everything together.


def listed(machine, prefix, limit):
    found = []
    cursor = ""
    while cursor is not None:
        page, cursor = machine.kv.page(prefix, limit, cursor)
        found += [(each.key, each.value) for each in page]
    return found


@pytest.mark.release
@pytest.mark.parametrize("seed", mostly_for_release(range(3), landing=1))
def test_a_node_that_restarts_all_the_time_agrees_with_a_dict_and_with_another_node(seed):
    """The limit is low, so the two also have to agree on what fits."""
    random = Random(seed)
    steady, restarting = limited(2**20), limited(2**20)
    model = {}
    for number in range(250):
        key = "".join(random.choices("ab/é", k=random.randint(1, 3)))
        value = str(number).ljust(random.choice([0, 10, 60_000]))
        command = random.choice([*[PutValue(key, value)] * 4, DeleteValue(key), push()])
        request_id = random.choice(["", str(number)])
        outcome = steady.do(command, request_id)
        assert restarting.do(command, request_id) == outcome
        if isinstance(outcome, KvOutcome) and isinstance(command, PutValue):
            model[key] = value
        elif isinstance(outcome, KvOutcome):
            del model[key]
        prefix = key[: random.randint(0, 2)]
        expected = sorted(each for each in model.items() if each[0].startswith(prefix))
        assert listed(steady.machine, prefix, random.randint(1, 4)) == expected
        if number % 5 == 0:
            restarting.machine = restarting.restored()
    assert steady.machine.digest() == restarting.machine.digest()
    assert used(steady) == used(restarting)
