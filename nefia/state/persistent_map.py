"""A mapping that never changes, so that a reference to it is a snapshot, also for another thread.

The items are spread over a fixed number of dicts. A changed map copies the list of dicts and the
one dict that differs, and shares all other dicts with the map that it was made from. In a table of
100,000 records, a change thus copies a dict of 400.
"""

from collections.abc import Hashable, ItemsView, Iterable, Iterator, Mapping, ValuesView
from itertools import chain
from typing import Any, Self, overload

BUCKETS = 251
"""A prime. With a power of two, the keys of one dict would agree in the low bits of their hashes,
which are the bits by which the dict itself finds them."""


class PersistentMap[K: Hashable, V](Mapping[K, V]):
    """The order of iteration follows the keys' hashes, so it differs between processes."""

    __slots__ = ("_buckets", "_size")

    def __init__(self, items: Iterable[tuple[K, V]] = ()) -> None:
        filled: dict[int, dict[K, V]] = {}
        for key, value in items:
            filled.setdefault(hash(key) % BUCKETS, {})[key] = value
        empty: dict[K, V] = {}
        self._buckets = [empty] * BUCKETS
        for number, bucket in filled.items():
            self._buckets[number] = bucket
        self._size = sum(map(len, filled.values()))

    def set(self, key: K, value: V) -> Self:
        """Return a map in which `key` has this value."""
        number = hash(key) % BUCKETS
        bucket = self._buckets[number].copy()
        bucket[key] = value
        return self._with_bucket(number, bucket)

    def delete(self, key: K) -> Self:
        """Return a map without `key`. Raises KeyError if this map lacks it."""
        number = hash(key) % BUCKETS
        bucket = self._buckets[number].copy()
        del bucket[key]
        return self._with_bucket(number, bucket)

    def differing_keys(self, other: PersistentMap[K, V]) -> Iterator[K]:
        """Yield the keys whose values are not the same objects in both maps, or that one lacks.

        It skips the dicts that the two share, so it is quick if one was made from the other.
        """
        for own, others in zip(self._buckets, other._buckets, strict=True):
            if own is not others:
                yield from own.keys() ^ others.keys()
                yield from (
                    key for key in own.keys() & others.keys() if own[key] is not others[key]
                )

    def _with_bucket(self, number: int, bucket: dict[K, V]) -> Self:
        changed = object.__new__(type(self))
        changed._buckets = self._buckets.copy()
        changed._buckets[number] = bucket
        changed._size = self._size + len(bucket) - len(self._buckets[number])
        return changed

    def __getitem__(self, key: K) -> V:
        return self._buckets[hash(key) % BUCKETS][key]

    def __iter__(self) -> Iterator[K]:
        return chain.from_iterable(filter(None, self._buckets))

    def __len__(self) -> int:
        return self._size

    def __repr__(self) -> str:
        return f"PersistentMap({dict(self.items())!r})"

    # `Mapping` would derive the rest from the methods above, at several times the cost.

    @overload
    def get(self, key: K, /) -> V | None: ...
    @overload
    def get[T](self, key: K, /, default: T) -> V | T: ...
    def get(self, key: K, /, default: Any = None) -> Any:
        return self._buckets[hash(key) % BUCKETS].get(key, default)

    def __contains__(self, key: object) -> bool:
        return key in self._buckets[hash(key) % BUCKETS]

    def __eq__(self, other: object) -> bool:
        if isinstance(other, PersistentMap):
            return self._buckets == other._buckets  # This skips the dicts that the two share.
        return super().__eq__(other)

    def values(self) -> ValuesView[V]:
        return _Values(self)

    def items(self) -> ItemsView[K, V]:
        return _Items(self)


class _Values[V](ValuesView[V]):
    _mapping: PersistentMap[Any, V]

    def __iter__(self) -> Iterator[V]:
        return chain.from_iterable(map(dict.values, filter(None, self._mapping._buckets)))


class _Items[K: Hashable, V](ItemsView[K, V]):
    _mapping: PersistentMap[K, V]

    def __iter__(self) -> Iterator[tuple[K, V]]:
        return chain.from_iterable(map(dict.items, filter(None, self._mapping._buckets)))
