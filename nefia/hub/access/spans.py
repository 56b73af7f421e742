"""Sets of addresses or of ports, held as ranges of numbers."""

from bisect import bisect_left
from collections.abc import Iterable, Iterator
from ipaddress import ip_network, summarize_address_range
from operator import itemgetter

from attrs import frozen

from nefia.state.tunnels.validation import Span, host_at, span_of

_last = itemgetter(1)


@frozen
class Spans:
    """A set of numbers, with the operators of `set`."""

    ranges: tuple[Span, ...] = ()
    """The first and last number of each range, in order. There is a gap between any two."""

    @classmethod
    def of(cls, ranges: Iterable[Span]) -> Spans:
        merged: list[Span] = []
        for first, last in sorted(ranges):
            if merged and first <= merged[-1][1] + 1:
                merged[-1] = merged[-1][0], max(merged[-1][1], last)
            else:
                merged.append((first, last))
        return cls(tuple(merged))

    @classmethod
    def of_networks(cls, networks: Iterable[str]) -> Spans:
        return cls.of(map(span_of, networks))

    @classmethod
    def union(cls, parts: Iterable[Spans]) -> Spans:
        return cls.of(span for part in parts for span in part.ranges)

    def __bool__(self) -> bool:
        return bool(self.ranges)

    def __or__(self, other: Spans) -> Spans:
        return Spans.of((*self.ranges, *other.ranges))

    def __and__(self, other: Spans) -> Spans:
        if len(self.ranges) > len(other.ranges):
            return other & self
        return Spans(tuple([part for span in self.ranges for part in other._within(*span)]))

    def __sub__(self, other: Spans) -> Spans:
        left = []
        for first, last in self.ranges:
            start = first
            for hole_first, hole_last in other._within(first, last):
                if start < hole_first:
                    left.append((start, hole_first - 1))
                start = hole_last + 1
            if start <= last:
                left.append((start, last))
        return Spans(tuple(left))

    def overlaps(self, other: Spans) -> bool:
        if len(self.ranges) > len(other.ranges):
            return other.overlaps(self)
        for first, last in self.ranges:
            at = bisect_left(other.ranges, first, key=_last)
            if at < len(other.ranges) and other.ranges[at][0] <= last:
                return True
        return False

    def _within(self, first: int, last: int) -> Iterator[Span]:
        for at in range(bisect_left(self.ranges, first, key=_last), len(self.ranges)):
            own_first, own_last = self.ranges[at]
            if own_first > last:
                return
            yield max(first, own_first), min(last, own_last)

    def networks(self) -> Iterator[str]:
        """Yield the fewest networks that make up a set of addresses."""
        for span in self.ranges:
            first, last = (ip_network(host_at(number))[0] for number in span)
            yield from map(str, summarize_address_range(first, last))
