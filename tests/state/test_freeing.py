"""A state that is replaced is freed without the collector, which ignores a daemon's old objects."""

import gc
from contextlib import contextmanager

import pytest

from nefia.state.machine import Machine
from nefia.state.records import KINDS, Counters, DeadTaskFate, StateLimit, Task
from nefia.state.restore import steps
from tests.state.state_driver import Driver
from tests.state.story import told
from tests.state.wire_records import RECORDS


def with_every_record():
    """`RECORDS` has to have an example of each class, so a new table is covered by itself."""
    by_class = {type(record): [record] for record in RECORDS}
    assert set(by_class) == set(KINDS.values())
    [fate] = by_class[DeadTaskFate]
    by_class[Task] = [it for it in RECORDS if type(it) is Task and it.number == fate.number]
    return Machine(by_class[Counters][0], by_class)


@contextmanager
def leaving_no_cycles():
    gc.collect()
    gc.disable()
    try:
        yield
        assert gc.collect() == 0
    finally:
        gc.enable()


@pytest.mark.release
def test_no_part_of_a_machine_is_in_a_cycle():
    with_every_record().digest()  # The first use fills caches.
    with leaving_no_cycles():
        with_every_record().watch(print)


@pytest.mark.release
def test_work_and_restores_make_no_cycles():
    changes, _, worked = told(seed=1, number=300)
    restore = list(steps("r-1", worked.snapshot_records(), 5))
    with leaving_no_cycles():
        driver = Driver()
        driver.machine.apply(1, changes)
        for command in restore + restore[:-1]:
            driver.do(command)
        assert driver.machine.replaced == 1
        assert driver.machine.restoring
        del driver


def test_a_retired_machine_keeps_only_its_limit():
    machine = with_every_record()
    machine.retire()
    assert [type(record) for _, record in machine.snapshot_records()] == [Counters, StateLimit]
