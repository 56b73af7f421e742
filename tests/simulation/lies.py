"""Forges well-formed messages with arbitrary numbers, for a member that lies."""

from random import Random
from typing import Any

from attrs import evolve, fields, resolve_types

from nefia.raft.configuration import Configuration
from nefia.raft.core import Raft
from nefia.raft.entries import Entry, Payload
from nefia.raft.messages import (
    AppendEntries,
    Heartbeat,
    HeartbeatReply,
    InstallSnapshot,
    Message,
    Resigned,
)
from nefia.raft.timing import EPOCH_SHIFT, MAX_EPOCHS_AHEAD

UNKNOWN = b"of a version to come"
UNKNOWN_CHANCE = 0.3
"""The chance that a lie has a command or a feature level that the nodes do not know."""
RARE = ((Heartbeat, {"round": 1}), (HeartbeatReply, {"round": 1}), (Resigned, {}))
"""The messages that a healthy cluster never sends, so that the liar may have no model of them."""
RARE_CHANCE = 0.15


class Lies:
    """Forges the messages of `liar`. The other nodes understand features up to `known_level`."""

    def __init__(self, liar: str, random: Random, known_level: int) -> None:
        self._liar = liar
        self._random = random
        self._known_level = known_level

    def forge(self, model: Message, victim: str, raft: Raft | None) -> Message:
        """Return `model` with other numbers, addressed to `victim`, whose core is `raft` if it
        runs."""
        random = self._random
        if random.random() < RARE_CHANCE:
            kind, values = random.choice(RARE)
            model = kind(sender=self._liar, recipient=victim, term=model.term, **values)
        changes: dict[str, Any] = {"sender": self._liar, "recipient": victim}
        if raft and random.random() < 0.7:
            changes["term"] = raft.term + random.choice([0, 0, 0, 1, 1, 2])
        for field in fields(resolve_types(type(model))):
            if field.type is int and random.random() < 0.3:
                changes[field.name] = self._number(getattr(model, field.name), raft)
            elif field.type is bool and random.random() < 0.3:
                changes[field.name] = random.random() < 0.5
        if isinstance(model, AppendEntries):
            first = changes.get("prev_log_index", model.prev_log_index) + 1
            term = changes.get("term", model.term)
            lies = [(random.choice([entry.term, term]), entry.payload) for entry in model.entries]
            if random.random() < UNKNOWN_CHANCE:
                lies.append((term, self._unknown(raft)))
            changes["entries"] = tuple(Entry(first + i, *lie) for i, lie in enumerate(lies))
        if isinstance(model, InstallSnapshot):
            place = evolve(model.snapshot, index=self._number(model.snapshot.index, raft))
            if random.random() < UNKNOWN_CHANCE:
                place = evolve(place, configuration=self._newer(raft))
            changes["snapshot"] = place
        return evolve(model, **changes)

    def _unknown(self, raft: Raft | None) -> Payload:
        return UNKNOWN if self._random.random() < 0.5 else self._newer(raft)

    def _newer(self, raft: Raft | None) -> Configuration:
        """Return the configuration as if all members ran a later version."""
        configuration = raft.log.configuration if raft else Configuration()
        level = self._known_level + 1
        newer = (evolve(member, features=level) for member in configuration.members)
        return evolve(configuration, members=tuple(newer))

    def _number(self, number: int, raft: Raft | None) -> int:
        random = self._random
        known = (raft.term, raft.commit_index, raft.log.last_index) if raft else ()
        return random.choice(
            [
                number,
                max(0, number + random.randint(-3, 3)),
                *[max(0, value + random.randint(-1, 1)) for value in known],
                number + (random.randint(1, MAX_EPOCHS_AHEAD + 1) << EPOCH_SHIFT),
                random.getrandbits(random.randint(1, 64)),
            ]
        )
