"""Fills a state up to its memory limit."""

from itertools import count

from nefia.state import commands as c
from nefia.state.codec import RECORDS
from nefia.state.machine import Machine
from nefia.state.records import Refusal
from tests.state.state_driver import DAY_MS, Driver

MIB = 2**20
LIMIT = 2 * MIB
LARGE = b'"' + b"x" * 20_000 + b'"'
CLAIM = c.ClaimTasks("worker", "", "", DAY_MS, 1)
_numbers = count()


def new_id():
    return f"request-{next(_numbers)}"


def push(payload=b"1", **fields):
    return c.PushTasks((c.NewTask(payload, **fields),))


def limited(limit_bytes=LIMIT):
    driver = Driver()
    driver.do(c.SetStateLimit(limit_bytes))
    return driver


def used(driver):
    return driver.machine.budget.used_bytes


def fill(driver, make, *, ids=False):
    """Apply `make(n)` until it is refused, and return how often it was accepted."""
    for n in range(10_000):
        outcome = driver.do(make(n), new_id() if ids else "")
        if isinstance(outcome, Refusal):
            assert outcome.code == "overloaded"
            return n
    raise AssertionError("nothing was refused")


def reloaded(machine):
    records = machine.snapshot_records()
    return Machine.from_records((k, RECORDS.decode(RECORDS.encode(r))) for k, r in records)
