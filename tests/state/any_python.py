"""Random commands with text from all of Unicode, and what this Python makes of them."""

from contextlib import suppress
from ipaddress import IPv6Address
from random import Random

import msgspec

from nefia.base.errors import InvalidArgument, TooLarge
from nefia.state import codec
from nefia.state.application import hosted
from nefia.state.commands import Change, validate
from nefia.state.machine import Machine
from nefia.state.records import Refusal
from nefia.state.tables import canonical
from tests.fuzz.states import WAITS_MS, Choices, next_commands, stored
from tests.state.words import Words

NEW_CHARACTERS = "\U0001fa77\U0002ebf0\U0001fae9"
"""One each from Unicode 15, 15.1 and 16, which came with Python 3.12, 3.13 and 3.14."""
ODD_NUMBERS = ("\u0661", "\xb2", "1_0", " 1", "+1", "\U00011f51", "9" * 5000)
ODD_JSON = (
    b"[1,]",
    b'{"a": 1,}',
    b"NaN",
    b'["\\ud800", %s]' % (b"9" * 5000),
    b"[" * 200 + b"]" * 200,
    "[1]".encode("utf-16"),
)
NETWORK_FIELDS = ("allowed_ips", "networks", "reserved", "reusable", "targets")


class UnicodeChoices(Choices):
    """Replaces some of the fuzzer's values by those about which versions of Python may disagree."""

    def __init__(self, seed):
        self.random = Random(seed)
        super().__init__(self.random.randbytes(3000))

    def value(self, name, kind):
        usual = super().value(name, kind)
        if self.random.random() < 0.8 or name == "machine":
            return usual
        if name in NETWORK_FIELDS:
            return (f"{self.address()}/{self.random.choice(('128', '120', '32', '024', '0'))}",)
        if name == "endpoint":
            return self.random.choice(("[{}]:7", "{}:7")).format(self.address())
        if name in ("payload", "result") and type(usual) is bytes:
            return self.random.choice((*ODD_JSON, f'"{self.text()}"'.encode(errors="replace")))
        return self.text() if type(usual) is str else usual

    def text(self):
        pick = self.random.choice
        if self.random.random() < 0.1:
            return pick(ODD_NUMBERS)
        planes = (0x100, 0x3100, 0x10000, 0x20000, 0x40000, 0x110000)
        drawn = [chr(self.random.randrange(pick(planes))) for _ in range(3)]
        return "".join(self.random.choices([*drawn, *NEW_CHARACTERS], k=pick((1, 2, 3))))

    def address(self):
        ipv6 = IPv6Address(0xFD << 120 | self.random.getrandbits(16) << 8)
        odd = ("::ffff:10.0.0.0", "::ffff:a00:0", "64:ff9b::10.0.0.0", "010.0.0.0", "fe80::1%1")
        return self.random.choice((str(ipv6), ipv6.exploded, "10.0.0.0", *odd))


def stories(seeds):
    """Return the entries of one story for each seed, in msgpack. Many of them are invalid."""
    return msgspec.msgpack.encode([story(seed) for seed in seeds])


def story(seed):
    choices = UnicodeChoices(seed)
    machine = Machine(application=hosted(Words))
    entries = []
    while choices.left > 0:
        now_ms = machine.time_ms + choices.of(WAITS_MS)
        for command in list(next_commands(choices, machine)):
            request_id = choices.of(("", "", choices.text()))
            with suppress(UnicodeEncodeError, OverflowError):  # No entry can hold such a value.
                change = codec.encode_change(Change(now_ms, request_id, command))
                entries.append(codec.batch_of([change]))
                follow(machine, entries[-1])
    return entries


def follow(machine, entry):
    """Check and apply an entry as a follower does, and say what has come of it."""
    try:
        [change] = codec.decode_batch(entry).changes
        validate(change.command, change.request_id)
    except codec.Malformed:
        return "malformed"
    except (InvalidArgument, TooLarge) as error:
        return f"invalid {error.code} {error.message!a}"
    [outcome] = machine.apply(machine.applied_index + 1, [change])
    verdict = "refused" if isinstance(outcome, Refusal) else "applied"
    return f"{verdict} {canonical(outcome).hex()} {machine.digest()}"


def transcript(encoded):
    for entries in msgspec.msgpack.decode(encoded):
        machine = Machine(application=hosted(Words))
        for entry in entries:
            yield follow(machine, entry)
        stored(machine)
