"""Stores the newest signed statement of each kind: the pushed configuration, and the cluster's CA.

A *statement* is a versioned instruction to all nodes, signed with the operator's key. The state
checks only that versions rise. Each node verifies the signature before it acts (`provisioning`),
because the trusted key is in the node's own files. Restoring a snapshot changes no statement.
"""

from base64 import b64decode, b64encode
from collections.abc import Iterable
from typing import TypeAlias

import msgspec

from nefia.base.errors import InvalidArgument
from nefia.state.commands import BeginTrial, PutStatement
from nefia.state.levels import trimmed
from nefia.state.records import Outcome, Refusal, Statement, TimeOutcome
from nefia.state.tables import Table

MAX_VERSION_STEP = 1_000_000
"""Without this limit, one forged statement could use up all versions for good."""

Submission: TypeAlias = PutStatement | BeginTrial
"""A command that brings a statement into the log."""


class StatementTable(Table[str, Statement]):
    """The statements by kind."""

    def __init__(self, statements: Iterable[Statement]) -> None:
        super().__init__((each.kind, each) for each in statements)

    def store(self, command: PutStatement, _: int) -> Outcome:
        """Replace a statement by a higher version. Repeating the stored one changes nothing."""
        new = command.statement
        old = self.records.get(new.kind)
        if old is not None and old != new and old.version >= new.version:
            return Refusal(
                "conflict", f'The cluster has version {old.version} of "{old.kind}" already.'
            )
        if new.version > (old.version if old else 0) + MAX_VERSION_STEP:
            return Refusal("invalid_argument", f"Version {new.version} is too far ahead.")
        self.put(new.kind, new)
        return TimeOutcome()

    def in_order(self) -> list[Statement]:
        return [self.records[kind] for kind in sorted(self.records)]


def encode_submission(command: Submission) -> str:
    """Return the command as text, for an admin request or a file. An older leader can read it."""
    return b64encode(msgspec.msgpack.encode(trimmed(command))).decode()


def decode_submission(text: str) -> Submission:
    """Undo `encode_submission`. Raises InvalidArgument and TooLarge."""
    try:
        data = b64decode(text, validate=True)
        command: Submission = msgspec.msgpack.decode(data, type=Submission)
    except (msgspec.MsgspecError, ValueError) as error:
        raise InvalidArgument(f"this is not a signed statement: {error}") from None
    command.check()
    return command


def encode_statement(statement: Statement) -> str:
    return encode_submission(PutStatement.of(statement))


def decode_statement(text: str) -> Statement:
    """Undo `encode_statement`. Raises InvalidArgument and TooLarge."""
    return decode_submission(text).statement
