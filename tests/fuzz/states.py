"""Fuzzes the state machine. The input bytes are read as choices of commands and arguments.

Commands are built from their definitions, so a new one is fuzzed automatically. Commands that a
leader would refuse are skipped. The rest must apply, and leave a state that can be shown, stored
and restored.
"""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from random import Random
from typing import Any, get_args, get_origin

import msgspec
from msgspec.structs import replace

from nefia.admin.views import Views
from nefia.api.parameters import json_bytes
from nefia.api.task_facts import Ending
from nefia.base.errors import InvalidArgument, TooLarge
from nefia.state import codec, commands, limits
from nefia.state.application import hosted
from nefia.state.cluster.events import shown
from nefia.state.commands import (
    AdvanceTime,
    Change,
    Command,
    EndRestore,
    RestorePart,
    validate,
)
from nefia.state.machine import Machine
from nefia.state.records import (
    AccessPolicy,
    AccessRule,
    ClaimMapping,
    ClientSettings,
    DeviceLifetime,
    Fallback,
    Grant,
    GrantKind,
    Identity,
    LastRights,
    Passkey,
    Period,
    Record,
    Refusal,
    TaskState,
    TunnelPeer,
)
from nefia.state.records.trials import ServiceChange
from nefia.state.restore import Step, steps
from tests.state.crafted import CRAFTED, SOUND
from tests.state.wire_records import DNS, POLICY
from tests.state.words import Words

MAX_COMMANDS = 60
NUMBERS = (
    0, 1, 2, 3, 9, 1_000, 30_000, 60_000, limits.HOUR_MS, limits.DAY_MS, limits.MAX_LIFETIME_MS,
    -1, 2**31, limits.MAX_RESTORED_MS, 2**53 - 1, 2**53, 2**63 - 1, 2**64,
)  # fmt: skip
TEXTS = (
    "", "a", "b", "default", "_own", "1", "2", "3", "01", "é", "0123456789abcdef", "0123456789",
    "x" * 128, "x" * 129, "a\nb", "a\0", "\ud800", "words", "elected", "r-1",
    "18446744073709551615",
)  # fmt: skip
BYTES = (b"1", b"null", b'{"a": ["b"]}', b"", b"\xff", b"\x90", b"{", b'"\\ud800"', b"1e999")
LABELS: tuple[dict[str, str], ...] = ({}, {"b": "2", "a": "1"}, {"": "x"}, {"a": "\0"})
NETWORKS = ((), (), ("10.0.0.1/32",), ("10.0.0.0/30", "fd00::/64"), ("10.0.0.0/8",), ("::/0", "\n"))
WAITS_MS = (0, 0, 0, 1, 999, 30_000, 60_000, limits.HOUR_MS, limits.DAY_MS, 30 * limits.DAY_MS)
SENSIBLE: dict[str, Sequence[object]] = {
    "id": ("1", "2", "3", "0123456789abcdef", "fedcba9876543210", "01234567"),
    "token": (1, 2, 3, 4),
    "lease_ms": (1_000, 30_000),
    "limit": (1, 2, 1_000),
    "max_attempts": (1, 2),
    "payload": (b"1", b'"\\ud800"'),
    "host": ("", "a", "b"),
    "queue": ("a", "b", "_own"),
    "cursor": ("", "1"),
    "key": ("", "k"),
    "state": tuple(TaskState),
    "service": ("wg0", "wg0", "wg1"),
    "name": ("a", "b", "c"),
    "public_key": tuple(f"{letter * 43}=" for letter in "AEIMB"),
    "old_key": tuple(f"{letter * 43}=" for letter in "AEIM"),
    "owner": ("", "Anna K"),
    "group": ("", "staff"),
    "default_lifetime_ms": (0, 1_000),
    "default": ("", "any", "group:a"),
    "replaces": ("", AccessPolicy().digest),
    "reuse_after_ms": (0, 1_000),
    "sealed_key": (b"", bytes(48)),
    "endpoint": ("", "[::1]:7"),
    "keepalive_seconds": (0,),
    "lifetime_ms": (0, 1_000, limits.DAY_MS),
}
"""Values by field name that are likely to pass validation."""
ACCESS_PARTS: dict[str, Sequence[object]] = {
    "rules": ((), (AccessRule("staff", "hub"),), (AccessRule("", "\n", "0/tcp"),), POLICY.rules),
    "names": ((), POLICY.names),
    "inclusions": ((), POLICY.inclusions),
    "expectations": ((), POLICY.expectations),
    "targets": ((), ("hub", "::/0"), ("\n",)),
    "ports": ((), ("22/tcp",), ("\n",)),
}
CLIENTS = (
    ClientSettings(),
    ClientSettings(("0.0.0.0/0",), (), 1280, 0),
    ClientSettings(dns=("10.0.0.1",)),
    ClientSettings(dns=("a\nb",), mtu=-1),
)
NESTED = {
    "grant": (Grant,),
    "policy": (AccessPolicy,),
    "lifetime": (DeviceLifetime,),
    "enrolled": (Passkey,),
    "sign_in": (commands.AddGrant,),
    "addition": (commands.AddTunnelPeerV4,),
    "change": get_args(commands.PeerChange),
}
OPTIONAL_PARTS = (
    TunnelPeer | None,
    Fallback | None,
    commands.ClaimInSlot | commands.ClaimInOrder | None,
)
IDENTITIES = Identity("https://id", "7"), Identity.local("a"), Identity("", "\n")
ONLY: dict[str, Sequence[Any]] = {
    **dict.fromkeys(("allowed_ips", "networks", "reserved", "reusable"), NETWORKS),
    **dict.fromkeys(("hash", "by"), ("0" * 64, "1" * 64, "")),
    **dict.fromkeys(
        ("services", "migrating", "stopped", "dependants", "recovered", "private_files"),
        ((), ("a",), ("a", "b"), ("\n",)),
    ),
    "same_code_in": ((), (1,), (1, 2), (-1,)),
    "client": CLIENTS,
    "vpn": (None, "keep", "fill"),
    "last_rights": (None, *(LastRights(1, "a", it, it, False, True, True) for it in IDENTITIES)),
    "dns": (DNS, None, replace(DNS, domain="a\nb")),
    "name_servers": (None, (), ("10.0.0.1",), ("a\nb",)),
    "unset": ((), (), ("dns",), ("expires", "owner"), ("lifetime",), ("",)),
    "claims": ((), ("staff",)),
    "source": ("", "file", "edit"),
    "mapping": (ClaimMapping(()), ClaimMapping(("wg0",)), ClaimMapping(("",))),
    "periods": ((), (), (Period(1, "a", 1_000),), (Period(9, "", -1),)),
    "public_keys": ((), tuple(SENSIBLE["public_key"])),
}
"""All values of the fields with these names."""


class Choices:
    """Reads choices from `data`. Once it runs out, the first item is always chosen."""

    def __init__(self, data: bytes) -> None:
        self._data = iter(data)
        self.left = len(data)

    def of[T](self, items: Sequence[T]) -> T:
        self.left -= 1
        return items[next(self._data, 0) % len(items)]

    def happens(self) -> bool:
        return self.of((True, False))

    def value(self, name: str, kind: Any) -> Any:
        if name == "machine":
            return Words.name  # `Membership.check_machine` guarantees this name.
        if name in SENSIBLE and self.of((True, True, True, False)):
            return self.of(SENSIBLE[name])
        if name == "ids":
            return tuple([self.value("id", str) for _ in range(self.of((1, 2, 3, 0)))])
        if name in ACCESS_PARTS:
            return self.of(ACCESS_PARTS[name])
        if name in ("steps", "changes", "reports"):
            kinds = get_args(get_args(kind)[0])
            return tuple([self.part(self.of(kinds)) for _ in range(self.of((2, 1, 3, 0)))])
        if kind in OPTIONAL_PARTS:
            return self.part(self.of(get_args(kind)[:-1])) if self.happens() else None
        if name in NESTED:
            return self.part(self.of(NESTED[name]))
        if name in ONLY:
            return self.of(ONLY[name])
        if kind in (GrantKind, Ending):
            return self.of(tuple(kind))
        text = str(kind)
        if get_origin(kind) is tuple and hasattr(item := get_args(kind)[0], "__struct_fields__"):
            return tuple([self.part(item) for _ in range(self.of((1, 1, 2, 0)))])
        if "None" in text and self.of((True, False)):
            return None
        pools = {"bool": (False, True), "int": NUMBERS, "bytes": BYTES, "dict": LABELS}
        pools["Identity"] = IDENTITIES
        return self.of(next((pool for name, pool in pools.items() if name in text), TEXTS))

    def part[P: msgspec.Struct](self, kind: type[P]) -> P:
        fields = msgspec.structs.fields(kind)
        return kind(**{field.name: self._field(field.name, field.type) for field in fields})

    def _field(self, name: str, kind: Any) -> Any:
        if "ServiceChange" not in str(kind):
            return self.value(name, kind)
        if "None" in str(kind) and self.of((False, False, True)):
            return None
        return tuple([self.part(ServiceChange) for _ in range(self.of((1, 2, 0)))])


KINDS = tuple(sorted(commands.COMMAND_KINDS, key=lambda kind: kind.__name__))
USUAL: tuple[type[Command], ...] = (
    commands.PushTasks,
    commands.ClaimTasks,
    commands.AckTask,
    commands.FailTask,
)

SEEDS = tuple([Random(number).randbytes(300) for number in range(8)])


def next_commands(choices: Choices, machine: Machine) -> Iterator[Command]:
    """Yield one command, or the steps of a restore that may be malformed."""
    match choices.of(("any", "usual", "usual", "crafted", "restore", "tunnel")):
        case "tunnel":
            yield choices.part(choices.of((commands.AddTunnelPeer, commands.AddTunnelPeerV4)))
            if choices.happens():
                removals = commands.RemoveTunnelPeer, commands.RemoveTunnelPeerV4
                yield choices.part(choices.of((*removals, commands.RotateTunnelKey)))
        case "any":
            kind: type[Command] = choices.of(KINDS)
            yield choices.part(kind)
        case "usual":
            yield choices.part(choices.of(USUAL))
        case "crafted":
            yield from choices.of((SOUND, *CRAFTED.values()))
        case _:
            vpn = choices.of(("keep", "fill"))
            for step in steps("fuzzed", list(machine.snapshot_records()), 1, vpn):
                yield (
                    corrupted(choices, step)
                    if isinstance(step, RestorePart)
                    else shifted(choices, step)
                )


def shifted(choices: Choices, step: Step) -> Step:
    """Return the step unchanged, or with one of its numbers shifted."""
    numbers = {f.name: getattr(step, f.name) for f in msgspec.structs.fields(step) if f.type is int}
    if not choices.happens():
        return step
    name, number = choices.of(tuple(numbers.items()))
    return replace(step, **{name: number + choices.of((1, -1, 2**52))})


def corrupted(choices: Choices, part: RestorePart) -> RestorePart:
    """Return the part unchanged, or with another value in one field of one record."""
    sessions, tasks = part.records()
    records: list[Any] = choices.of((tasks, sessions))
    if records and choices.happens():
        place = choices.of(range(len(records)))
        field = choices.of(msgspec.structs.fields(type(records[place])))
        records[place] = replace(
            records[place], **{field.name: choices.value(field.name, field.type)}
        )
    encode = msgspec.msgpack.Encoder().encode
    with suppress(OverflowError, UnicodeEncodeError):
        return replace(part, sessions=encode(sessions), tasks=encode(tasks))
    return part


def live(data: bytes) -> None:
    """Apply the commands that `data` encodes. Any exception is a bug."""
    choices, machine, now_ms = Choices(data), Machine(application=hosted(Words)), 1_000
    for _ in range(MAX_COMMANDS):
        if choices.left <= 0:
            break
        now_ms = max(now_ms, machine.time_ms) + choices.of(WAITS_MS)
        request_id = choices.of(("", "", "", "r-1", "r-2"))
        for command in next_commands(choices, machine):
            with suppress(InvalidArgument, TooLarge):
                validate(command, request_id)
                change = Change(now_ms, request_id, command)
                payload = codec.batch_of([codec.encode_change(change)])
                machine.apply(machine.applied_index + 1, codec.decode_batch(payload).changes)
                if isinstance(command, EndRestore):
                    machine.apply(machine.applied_index + 1, [Change(now_ms, "", AdvanceTime())])
                    stored(machine)
            request_id = ""
    examine(machine)


def stored(machine: Machine) -> list[tuple[str, Record]]:
    """Return the machine's snapshot, after checking that it loads into an equal machine."""
    records: list[tuple[str, Record]] = [
        (kind, codec.RECORDS.decode(codec.RECORDS.encode(record)))
        for kind, record in machine.snapshot_records()
    ]
    again = Machine.from_records(records, Words)
    assert again.digest() == machine.digest()
    assert again.queue_stats() == machine.queue_stats()
    assert again.next_expiry_ms() == machine.next_expiry_ms() or machine.restoring
    return records


def examine(machine: Machine) -> None:
    """Check that the state can be shown, stored, read back and restored into another cluster."""
    views = Views(1_790_000_000_000)
    tasks, _ = machine.list_tasks(limit=1_000)
    json_bytes(views.tasks(tasks))
    json_bytes([*map(views.session, machine.list_sessions(limit=1_000)[0])])
    json_bytes([shown(event) for event in machine.history(1_000)])
    other = Machine()
    for step in steps("r", stored(machine), 1, "fill"):
        validate(step)
        [outcome] = other.apply(other.applied_index + 1, [Change(0, "", step)])
        assert not isinstance(outcome, Refusal), outcome
    assert other.tunnels.table.records == machine.tunnels.table.records
    assert other.list_tasks(limit=1_000)[0] == tasks
