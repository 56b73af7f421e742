"""What a leader has seen of a tunnel's DNS, and leaves to its successors."""

from collections.abc import Iterable
from hashlib import sha256

from attrs import frozen
from msgspec import json

from nefia.hub.dns.upstreams import BestGrades
from nefia.node.replication.replica import Replica
from nefia.state.cluster.service_lease import OWN_PREFIX
from nefia.state.commands import Remember
from nefia.state.records import unless_refused

GRADES = f"{OWN_PREFIX}dns-grades"
"""Up to 0.8.0 the subject is `dns-upstreams`. Its grades take NXDOMAIN for resolving, so a server
that has never had the internet would seem to have lost it."""
EXCUSED = f"{OWN_PREFIX}dns-excused"
MAX_EXCUSED = 350
"""So many digests fit into one remembered value."""


def digest_of(group: str) -> str:
    return sha256(group.encode()).hexdigest()[:8]


@frozen
class DnsMemory:
    """The methods that store are for the leader, and raise NefiaError."""

    _replica: Replica
    _tunnel: str

    @property
    def best_grades(self) -> BestGrades:
        return json.decode(self._read(GRADES) or "{}", type=dict[str, int])

    async def store_best_grades(self, best: BestGrades) -> None:
        await self._store(GRADES, json.encode(best, order="sorted").decode() if best else "")

    @property
    def excused(self) -> frozenset[str] | None:
        """The digests of the excused groups (`closed_groups`), or None if no leader has looked."""
        text = self._read(EXCUSED)
        return json.decode(text, type=frozenset[str]) if text else None

    async def store_excused(self, groups: Iterable[str]) -> None:
        digests = sorted(map(digest_of, groups))[:MAX_EXCUSED]
        await self._store(EXCUSED, json.encode(digests).decode())

    def _read(self, subject: str) -> str:
        memories = self._replica.applier.machine.service_lease.table.records
        memory = memories.get((subject, self._tunnel))
        return memory.value if memory else ""

    async def _store(self, subject: str, value: str) -> None:
        if value != self._read(subject):
            unless_refused(await self._replica.change(Remember(subject, self._tunnel, value)))
