"""Tables, snapshots and restores need only a record's declaration, and fields can be added."""

from typing import Annotated

import msgspec
import pytest
from msgspec.structs import replace

from nefia.base.errors import DataDamaged, InvalidArgument
from nefia.state import levels
from nefia.state.codec import Codec
from nefia.state.commands import COMMAND_KINDS, Command, RestoreRecords
from nefia.state.commands.command import CommandPart
from nefia.state.deduplication import fingerprint
from nefia.state.levels import Since
from nefia.state.machine import Machine
from nefia.state.records import KINDS, Record, Restore, Stored, TunnelRecord, Value, record
from nefia.state.restore import decode_step, encode_step, steps
from nefia.state.tables import hash_sum
from tests.state.state_driver import Driver
from tests.state.wire_records import GRANT

NOTE = {"kind": "note", "type_byte": 255, "level": 5, "key": ("id",), "restore": Restore.FILL}


@pytest.fixture
def declare(monkeypatch):
    """Declare a record as if `nefia.state.records` were being imported."""
    monkeypatch.setattr(record, "KINDS", {})
    monkeypatch.setattr(record, "DECLARED", dict(record.DECLARED))

    def declare(without="", **changes):
        terms = {name: value for name, value in (NOTE | changes).items() if name != without}
        namespace = {"stored": Stored(**terms), "check": lambda _: None}
        namespace.pop(without, None)
        fields = [("id", str), ("text", str)]
        msgspec.defstruct("Note", fields, bases=(TunnelRecord,), namespace=namespace, module="new")
        monkeypatch.setitem(KINDS, "note", record.by_kind(record.DECLARED.values())["note"])
        return KINDS["note"]

    return declare


@pytest.mark.parametrize("missing", [*NOTE, "stored", "check"])
def test_an_incomplete_record_fails_at_import(declare, missing):
    with pytest.raises(TypeError, match=missing):
        declare(without=missing)


@pytest.mark.parametrize(
    "wrong", [{"kind": "task"}, {"type_byte": 3}, {"key": ("name",)}, {"key": None}]
)
def test_a_wrong_declaration_fails_at_import(declare, wrong):
    with pytest.raises(TypeError, match="Note"):
        declare(**wrong)


def test_a_record_in_an_unlisted_module_fails_at_import():
    with pytest.raises(TypeError, match="must import the module of Stray"):
        type("Stray", (Record,), {})


def holding(*notes):
    saved = [*Machine().snapshot_records(), *(("note", each) for each in notes)]
    return Machine.from_records(saved)


def texts(machine):
    return " ".join(each.text for kind, each in machine.snapshot_records() if kind == "note")


def test_a_declared_record_is_saved_digested_and_checked(declare):
    note = declare()
    assert texts(holding(note("b", "2"), note("a", "1"))) == "1 2"
    assert holding(note("a", "1")).digest() != holding(note("a", "2")).digest()
    with pytest.raises(DataDamaged, match="twice"):
        holding(note("a", "1"), note("a", "2"))


@pytest.mark.parametrize(
    ("rule", "filled", "is_recovered"),
    [
        (Restore.FILL, "deleted new added", True),
        (Restore.KEEP, "new added", True),
        (Restore.LOCAL, "new added", False),
    ],
)
def test_restores_follow_the_declared_rule(declare, rule, filled, is_recovered):
    note = declare(restore=rule)
    saved = holding(note("a", "deleted"), note("b", "old"))
    for vpn, expected in {"keep": "new added", "fill": filled}.items():
        driver = Driver(holding(note("b", "new"), note("c", "added")))
        for step in steps("r", saved.snapshot_records(), 1, vpn):
            driver.do(decode_step(encode_step(step)))
        assert (driver.machine.replaced, texts(driver.machine)) == (1, expected)
    saved.tunnels.void_after_recovery()
    assert bool(texts(saved)) == is_recovered


def test_a_restore_carries_no_record_twice_or_against_its_rule(declare):
    note, driver = declare(), Driver()
    with pytest.raises(InvalidArgument, match="of this kind"):
        RestoreRecords("r", 0, "grant", msgspec.msgpack.encode([GRANT])).check()
    begin, *_, part, _ = steps("r", holding(note("a", "1")).snapshot_records(), 1, "fill")
    driver.do(begin)
    driver.do(replace(part, number=0))
    assert driver.refused(replace(part, number=1)) == "invalid_argument"


def test_what_may_differ_in_a_retry_is_a_field_of_the_command():
    """A misspelled name would make the retry a conflict."""
    unknown = {kind: kind.may_differ - {*kind.__struct_fields__} for kind in COMMAND_KINDS}
    assert {kind: names for kind, names in unknown.items() if names} == {}


def release(*later):
    """Return a value's class and a command's class, both with these later fields."""
    inner = msgspec.defstruct("Inner", [("a", int, 0), *later], bases=(Value,))
    fields = [("items", tuple[inner, ...]), ("maybe", inner | None, None), *later]
    names = "may_differ", "content", "needed_level"
    namespace = {"action": "x", "level": 4} | {name: vars(Command)[name] for name in names}
    return inner, msgspec.defstruct("C", fields, bases=(CommandPart,), tag=7, namespace=namespace)


def traces(value):
    return Codec({1: type(value)}).encode(value), hash_sum([value]), fingerprint(value)


def test_a_later_field_changes_nothing_until_it_is_set():
    old_inner, old = release()
    inner, new = release(("b", Annotated[str, Since(5)], ""), ("c", Annotated[int, Since(6)], 0))
    unset = new((inner(1),), inner())
    assert traces(unset) == traces(old((old_inner(1),), old_inner()))
    values = [
        unset,
        replace(unset, b="x"),
        replace(unset, items=(inner(1, "x"),)),
        replace(unset, maybe=inner(c=1)),
    ]
    assert [each.needed_level for each in values] == [4, 5, 5, 6]
    encoded, hashes, fingerprints = zip(*map(traces, values), strict=True)
    assert len(set(hashes)) == len(set(fingerprints)) == len(values)
    assert Codec({1: new}).decode_all(list(encoded)) == values


def test_a_later_field_must_come_last():
    inner, _ = release(("b", Annotated[str, Since(5)], ""), ("c", int, 0))
    with pytest.raises(TypeError, match="must come last"):
        levels.has_grown(inner)
