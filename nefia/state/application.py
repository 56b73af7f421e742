"""Hosts the state machine of a program that embeds nefia (docs/guides/embedding.md).

The program's commands are ordinary changes, so nefia provides request ids, cluster time, snapshots
and ordering. Errors are handled in the same way on every node:

* `Refused` is an outcome, and is remembered like any other.
* Any other exception, or an invalid result, raises `MachineFailed`. The command has no effect, and
  the state is rebuilt (see `Machine.apply`), because the command may be half applied.
* A command or a snapshot for another machine raises `OtherMachine`, which stops the node.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from hashlib import blake2b
from typing import Protocol

from nefia.base.errors import MachineFailed, OtherMachine, Refused
from nefia.state.commands import ApplicationCommand
from nefia.state.limits import MAX_ERROR_BYTES, MAX_RESULT_BYTES
from nefia.state.records import (
    ApplicationOutcome,
    ApplicationPart,
    ApplicationState,
    Outcome,
    Refusal,
)
from nefia.state.tables import DIGEST_BYTES, canonical, hash_sum

PART_BYTES = 128 * 1024
"""A longer snapshot chunk is split into parts of this size, so that no record is large."""


class StateMachine(Protocol):
    """The state machine that a program provides. It must be deterministic.

    The same commands must give the same state and results on every node. So the machine must not
    read a clock or a file, draw a random number, or depend on the order of a set. Put such inputs
    into the command.
    """

    @property
    def name(self) -> str:
        """The name that commands are addressed to: the same on every node, at most 40 bytes."""
        ...

    def apply(self, command: bytes, time_ms: int, /) -> bytes:
        """Apply one command at `time_ms` of cluster time, which never decreases.

        It runs in the event loop, so it must be fast. The result has at most 256 KiB. Raise
        `Refused` only before changing anything. After any other exception, nefia replaces the
        machine with a new one.
        """
        ...

    def snapshot(self) -> Iterable[bytes]:
        """Return the current state in chunks of any size.

        It runs in the event loop, so it must be fast. Return a list, or an iterator over immutable
        data: the chunks are consumed later, while further commands are applied.
        """
        ...

    def restore(self, chunks: Iterable[bytes], /) -> None:
        """Load the chunks that `snapshot` returned, in their order.

        It is called at most once, before any other method, and in a thread.
        """
        ...


Host = Callable[[], StateMachine]
"""Creates a machine in its initial state: one at the start, and one for each installed snapshot."""


class Application:
    """The program's machine, with the record that nefia keeps about it."""

    def __init__(self, host: Host, machine: StateMachine, state: ApplicationState | None) -> None:
        self.host = host
        self.machine = machine
        self.state = state or ApplicationState(machine.name, 0, b"")

    def apply(self, command: ApplicationCommand, now: int) -> Outcome:
        """Raises OtherMachine and MachineFailed. After either, this state must be discarded."""
        if command.machine != self.state.machine:
            raise other_machine(command.machine, self.state.machine)
        outcome: Outcome
        try:
            outcome = ApplicationOutcome(_checked(self.machine.apply(command.body, now)))
        except Refused as refusal:
            outcome = Refusal(Refused.code, _clean(refusal.message))
        except Exception as error:
            raise _failed(self.machine, "a command", error) from error
        link = canonical((self.state.chain, now, command.body, outcome))
        self.state = ApplicationState(
            command.machine,
            self.state.applied + 1,
            blake2b(link, digest_size=DIGEST_BYTES).digest(),
        )
        return outcome

    def digest(self) -> int:
        """Return this part of the digest, which is 0 until the first command is applied."""
        return hash_sum([self.state]) if self.state.applied else 0

    def records(self) -> Iterator[tuple[str, ApplicationState | ApplicationPart]]:
        """Return the records of the current state. The machine's chunks are read lazily.

        The call and the iteration both may raise MachineFailed.
        """
        if not self.state.applied:
            return iter(())
        try:
            chunks = iter(self.machine.snapshot())
        except Exception as error:
            raise _failed(self.machine, "a snapshot", error) from error
        return self._records(self.state, chunks)

    def _records(
        self, state: ApplicationState, chunks: Iterator[bytes]
    ) -> Iterator[tuple[str, ApplicationState | ApplicationPart]]:
        yield state.stored.kind, state
        try:
            for chunk in chunks:
                for part in _parts(chunk):
                    yield part.stored.kind, part
        except Exception as error:
            raise _failed(self.machine, "a snapshot", error) from error


def hosted(
    host: Host | None, state: ApplicationState | None = None, parts: Sequence[ApplicationPart] = ()
) -> Application | None:
    """Create the program's machine, and load a snapshot's `state` into it if there is one.

    Returns None if there is neither a `host` nor a `state`. Raises OtherMachine and MachineFailed.
    """
    if host is None:
        if state is not None:
            raise other_machine(state.machine, "")
        return None
    machine = host()
    if state is not None:
        if machine.name != state.machine:
            raise other_machine(state.machine, machine.name)
        try:
            machine.restore(_chunks(parts))
        except Exception as error:
            raise _failed(machine, "restoring a snapshot", error) from error
    return Application(host, machine, state)


def other_machine(wanted: str, found: str, where: str = "this node") -> OtherMachine:
    return OtherMachine(
        f"the cluster uses the embedded state machine {wanted}; {where} runs {found or 'none'}",
        hint=f"Run the program that embeds {wanted} there. A plain nefia daemon cannot take part.",
    )


def _failed(machine: StateMachine, what: str, error: Exception) -> MachineFailed:
    return MachineFailed(
        f"the state machine {machine.name} has failed at {what}: {type(error).__name__}: {error}",
        hint="Fix the program and restart it. Nothing is lost, and the failed step is retried.",
        machine=machine.name,
    )


def _checked(result: bytes) -> bytes:
    if type(result) is not bytes:
        raise TypeError(f"apply must return bytes, not {type(result).__name__}")
    if len(result) > MAX_RESULT_BYTES:
        raise ValueError(f"apply returned {len(result)} bytes; the limit is {MAX_RESULT_BYTES}")
    return result


def _clean(message: str) -> str:
    """Shorten the message and replace lone surrogates, which msgpack cannot encode."""
    return message[:MAX_ERROR_BYTES].encode("utf-8", "replace").decode()


def _parts(chunk: bytes) -> Iterator[ApplicationPart]:
    for begin in range(0, max(len(chunk), 1), PART_BYTES):
        end = begin + PART_BYTES
        yield ApplicationPart(bytes(chunk[begin:end]), more=end < len(chunk))


def _chunks(parts: Iterable[ApplicationPart]) -> Iterator[bytes]:
    pieces: list[bytes] = []
    for part in parts:
        pieces.append(part.data)
        if not part.more:
            yield b"".join(pieces)
            pieces.clear()
