"""A sequential model of one key of the store, for the linearizability checker.

No two requests of a history may put the same value. Besides the store's actions, the history has an
operation `SERVICE_START` whenever a client takes the term of a running service.
"""

from collections.abc import Iterator, Mapping, Sequence

from attrs import evolve, field, frozen

from tests.simulation.history import Json, Operation, repeated_requests
from tests.simulation.models import Answer, ModelState, Outcome, SequentialModel, judged

SERVICE_START = "service_start"
ACTIONS = ("kv_get", "kv_put", "kv_delete")
ABSENT = 0
UNSEEN = -1
"""The version of a put that no answer shows. No client can ask for it."""
DONE = "done"


@frozen
class KeyState(ModelState):
    """`newest` is the highest version that the key has had. The terms below `term` are over."""

    value: str | None = None
    version: int = ABSENT
    newest: int = 0
    term: int = 0


def shown_versions(history: Sequence[Operation]) -> Iterator[tuple[str, int]]:
    """Yield each value with the version that an answer gives it."""
    for each in history:
        if each.op in ("kv_get", "kv_put") and not each.pending and each.refusal is None:
            value = each.args["value"] if each.op == "kv_put" else each.result["value"]
            yield value, each.result["version"]


def repeated_versions(history: Sequence[Operation]) -> list[tuple[str, int]]:
    """Return the pairs that share their version with another value, or their value.

    The second shows a put that was applied twice.
    """
    version_of: dict[str, int] = {}
    value_of: dict[int, str] = {}
    return [
        (value, version)
        for value, version in shown_versions(history)
        if version_of.setdefault(value, version) != version
        or value_of.setdefault(version, value) != value
    ]


@frozen
class KvModel(SequentialModel[KeyState]):
    """`versions` has the version of each value that an answer shows."""

    versions: Mapping[str, int] = field(factory=dict)

    initial = KeyState()

    def partitions(self, history: Sequence[Operation]) -> dict[str, list[Operation]]:
        starts = judged(history, (SERVICE_START,))
        parts: dict[str, list[Operation]] = {}
        for operation in judged(history, ACTIONS):
            parts.setdefault(f"key {operation.args['key']}", [*starts]).append(operation)
        return parts

    def knowing(self, operations: Sequence[Operation]) -> KvModel:
        return KvModel(repeated_requests(operations), dict(shown_versions(operations)))

    def _shown(self, result: Json) -> Answer:
        return (result["value"], result["version"]) if "value" in result else DONE

    def _perform(self, state: KeyState, operation: Operation) -> Iterator[Outcome[KeyState]]:
        term = operation.args.get("term")
        if operation.op == SERVICE_START:
            yield evolve(state, term=max(state.term, term)), DONE
        elif operation.op == "kv_get":
            yield state, "not_found" if state.value is None else (state.value, state.version)
        elif term is None:
            yield from self._write(state, operation)
        else:
            # A term can end at any moment, and then stays over.
            yield evolve(state, term=max(state.term, term + 1)), "lease_lost"
            if term >= state.term:
                yield from self._write(evolve(state, term=term), operation)

    def _write(self, state: KeyState, operation: Operation) -> Iterator[Outcome[KeyState]]:
        if operation.args.get("if_version", state.version) != state.version:
            yield state, "conflict"
        elif operation.op == "kv_put":
            value = operation.args["value"]
            version = self.versions.get(value, UNSEEN)
            if version == UNSEEN or version > state.newest:
                newest = max(state.newest, version)
                yield evolve(state, value=value, version=version, newest=newest), DONE
        elif state.value is None:
            yield state, "not_found"
        else:
            yield evolve(state, value=None, version=ABSENT), DONE
