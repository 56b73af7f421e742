"""What a leader has seen of a tunnel's DNS, and leaves to its successors.

These are no settings, so a restore keeps them.
"""

from __future__ import annotations

from attrs import frozen
from msgspec import json

from nefia.hub.dns.upstreams import BestGrades
from nefia.node.replication.replica import Replica
from nefia.state.cluster.service_lease import OWN_PREFIX
from nefia.state.commands import Remember
from nefia.state.records import unless_refused

GRADES = f"{OWN_PREFIX}dns-upstreams"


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

    def _read(self, subject: str) -> str:
        memories = self._replica.applier.machine.service_lease.table.records
        memory = memories.get((subject, self._tunnel))
        return memory.value if memory else ""

    async def _store(self, subject: str, value: str) -> None:
        if value != self._read(subject):
            unless_refused(await self._replica.change(Remember(subject, self._tunnel, value)))
