"""Checks a history for linearizability (Wing and Gong 1993, Lowe 2017).

A history is linearizable if its operations can be ordered so that each takes effect atomically
between its call and its return, and a sequential model gives the same answers. An operation with an
unknown outcome takes effect at any time after its call, or never.

The search is depth first. The next operation may be any that was called before every other
remaining one returned. A set of operations that has led to the same state before is not searched
again. Three rules keep the search small without losing a valid order:

1. A model may split a history into independent parts.
2. An operation that fits and changes nothing is taken at once, since any order that has it later
   can also have it now.
3. A pending operation is tried only where `Model.helps` says that it may affect a possible next
   operation. Any order that has it earlier can have it right before the first one it affects.
"""

from collections.abc import Collection, Hashable, Iterator, Mapping, Sequence
from typing import Protocol, Self, TypeAlias

from attrs import field, frozen

from tests.simulation.history import Operation, pending_from

MAX_SEARCH_STEPS = 200_000
"""The most steps for one part of a history. They take a few seconds."""

MAX_EXPLAINED_OPERATIONS = 12
"""An explanation shows this many operations from the end of the longest order found."""


class Model[S: Hashable](Protocol):
    """A sequential specification. Its states are immutable and hashable."""

    @property
    def initial(self) -> S: ...

    def partitions(self, history: Sequence[Operation]) -> Mapping[str, Sequence[Operation]]:
        """Return the independent parts by name, without operations that the model cannot check."""
        ...

    def knowing(self, operations: Sequence[Operation]) -> Self:
        """Return a model for these operations. It may use their answers to prune the search."""
        ...

    def step(self, state: S, operation: Operation) -> Collection[S]:
        """Return the states in which `operation` can end with its result, if there are any.

        For a pending operation, return all states that it can lead to.
        """
        ...

    def helps(self, pending: Operation, following: Sequence[Operation]) -> bool:
        """Return whether `pending`, done now, can affect one of `following`, even indirectly."""
        ...


@frozen
class Linearizable:
    steps: int


@frozen
class Violation:
    """No order explains the answers in `prefix`.

    It is the shortest prefix of the history for which that could be shown: all operations called
    before `culprit` returned, with those still running at that time marked as pending.
    """

    partition: str
    prefix: tuple[Operation, ...]
    culprit: Operation
    explanation: str


@frozen
class Undecided:
    """The search reached its step limit."""

    steps: int


Verdict: TypeAlias = Linearizable | Violation | Undecided


def check[S: Hashable](
    model: Model[S], history: Sequence[Operation], max_steps: int = MAX_SEARCH_STEPS
) -> Verdict:
    """Check a history. `max_steps` bounds each search. A violation outranks `Undecided`."""
    steps, undecided = 0, False
    for name, operations in model.partitions(history).items():
        found = _Search(model, operations).run(max_steps)
        steps += found.steps
        if isinstance(found, _Stuck):
            return _violation(model, name, operations, found, max_steps)
        undecided = undecided or isinstance(found, Undecided)
    return Undecided(steps) if undecided else Linearizable(steps)


@frozen(eq=False)
class _Node[S: Hashable]:
    """A partial order. `done` is a bit set of its operations; `first` is the first one missing."""

    done: int
    first: int
    state: S
    last: int = -1
    before: _Node[S] | None = field(default=None, repr=False)

    def order(self) -> list[int]:
        node: _Node[S] | None = self
        order = []
        while node is not None and node.last >= 0:
            order.append(node.last)
            node = node.before
        return order[::-1]


@frozen
class _Stuck[S: Hashable]:
    """All orders have failed. `longest` is the one that got furthest in the order of returns."""

    steps: int
    longest: _Node[S]


class _Search[S: Hashable]:
    """The search in one part. Operations are numbered in order of return, with pending ones
    last.
    """

    def __init__(self, model: Model[S], operations: Sequence[Operation]) -> None:
        self._model = model.knowing(operations)
        self.completed = by_return(operations)
        pending = sorted((each for each in operations if each.pending), key=lambda each: each.call)
        self.operations = self.completed + pending
        self._windows = list(self._find_windows())

    def _find_windows(self) -> Iterator[list[int]]:
        """Yield, for each possible `first`, the remaining operations called before it returned."""
        calls = sorted(range(len(self.operations)), key=lambda i: self.operations[i].call)
        called, window = 0, list[int]()
        for first, operation in enumerate(self.completed):
            assert operation.returned is not None
            end = called
            while end < len(calls) and self.operations[calls[end]].call <= operation.returned:
                end += 1
            window = sorted(i for i in window + calls[called:end] if i >= first)
            called = end
            yield window

    def run(self, max_steps: int) -> Linearizable | _Stuck[S] | Undecided:
        start = longest = _Node(0, 0, self._model.initial)
        if not self.completed:
            return Linearizable(0)
        seen = {(start.done, start.state)}
        path = [self._next(start)]
        steps = 0
        while path:
            node = next(path[-1], None)
            if node is None:
                path.pop()
                continue
            if steps == max_steps:
                return Undecided(steps)
            steps += 1
            if node.first == len(self.completed):
                return Linearizable(steps)
            if (node.done, node.state) not in seen:
                seen.add((node.done, node.state))
                path.append(self._next(node))
                longest = max(longest, node, key=lambda each: (each.first, each.done.bit_count()))
        return _Stuck(steps, longest)

    def _next(self, node: _Node[S]) -> Iterator[_Node[S]]:
        possible = [i for i in self._windows[node.first] if not node.done >> i & 1]
        answered = [i for i in possible if i < len(self.completed)]
        steps = {i: self._model.step(node.state, self.operations[i]) for i in answered}
        for i, states in steps.items():
            if len(states) == 1 and node.state in states:
                yield self._after(node, i, node.state)
                return
        for i, states in steps.items():
            for state in states:
                yield self._after(node, i, state)
        following = [self.operations[i] for i in answered]
        for i in possible[len(answered) :]:
            if self._model.helps(self.operations[i], following):
                for state in self._model.step(node.state, self.operations[i]):
                    if state != node.state:
                        yield self._after(node, i, state)

    def _after(self, node: _Node[S], i: int, state: S) -> _Node[S]:
        done, first = node.done | 1 << i, node.first
        while first < len(self.completed) and done >> first & 1:
            first += 1
        return _Node(done, first, state, i, node)


def by_return(operations: Sequence[Operation]) -> list[Operation]:
    """Return the completed operations in the order of their returns."""
    returned = [
        (each.returned, i) for i, each in enumerate(operations) if each.returned is not None
    ]
    return [operations[i] for _, i in sorted(returned)]


# Explanations.


def _violation[S: Hashable](
    model: Model[S], name: str, operations: Sequence[Operation], stuck: _Stuck[S], max_steps: int
) -> Violation:
    """Find the shortest failing prefix by bisection.

    That works because every prefix of a linearizable history is linearizable. A prefix whose search
    ends undecided counts as passing.
    """
    completed = by_return(operations)
    fine, wrong, prefix = -1, len(completed) - 1, operations
    while wrong - fine > 1:
        middle = (fine + wrong) // 2
        shorter = _until(operations, completed[middle])
        found = _Search(model, shorter).run(max_steps)
        if isinstance(found, _Stuck):
            wrong, prefix, stuck = middle, shorter, found
        else:
            fine = middle
    culprit = completed[wrong]
    return Violation(name, tuple(prefix), culprit, _explain(model, name, prefix, culprit, stuck))


def _until(operations: Sequence[Operation], last: Operation) -> list[Operation]:
    """Return the history as it was known when `last` returned."""
    end = last.returned
    assert end is not None
    return [
        pending_from(each) if each.latest > end else each for each in operations if each.call <= end
    ]


def _explain[S: Hashable](
    model: Model[S],
    name: str,
    prefix: Sequence[Operation],
    culprit: Operation,
    stuck: _Stuck[S],
) -> str:
    operations = _Search(model, prefix).operations
    order = [operations[i] for i in stuck.longest.order()]
    shown = order[-MAX_EXPLAINED_OPERATIONS:]
    lines = [
        f"{name}: no order of the {len(prefix)} operations called until then explains the answer",
        f"  {culprit.to_line()}",
        f"The longest order found has {len(order)} of them and ends so:",
        *(f"  {each.to_line()}" for each in shown),
        f"in the state {stuck.longest.state}. None of these can follow:",
        *(f"  {each.to_line()}" for each in prefix if not each.pending and each not in order),
    ]
    return "\n".join(lines)
