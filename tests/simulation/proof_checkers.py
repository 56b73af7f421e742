"""Checks each step of the argument for failover by proof (docs/design/fencing.md).

Two nodes run the services at once only if several faults meet. Any one of them can break a step.
"""

from collections import defaultdict

import trio
from attrs import define

from nefia.base.commitment import commitment_of
from nefia.raft.timing import epoch_of
from tests.node.cluster import Cluster
from tests.node.service_stubs import Lives


@define
class _Tenure:
    term: int
    commitment: str


class ProofCheckers:
    """The guards call this. It raises nothing, since their daemons would handle that."""

    def __init__(self, cluster: Cluster, lives: Lives) -> None:
        self.violation = ""
        """The first one."""
        self._cluster = cluster
        self._lives = lives
        self._newest: dict[str, _Tenure] = {}
        """Each node's newest tenure."""
        self._unsettled: dict[str, int] = {}
        """The term in which a node has served, until that is stopped, proven over or waited out."""
        self._settled_by: defaultdict[str, set[str]] = defaultdict(set)
        """The commitments of the tenure in which a node has last served, and of its later ones."""

    def _require(self, holds: bool, promise: str) -> None:
        if not (holds or self.violation):
            self.violation = f"at {trio.current_time():.4f} s: {promise}"

    def _runs(self, node: str) -> bool:
        term = self._newest[node].term
        return any((life.node, life.term) == (node, term) for life in self._lives.running())

    def begins(self, node: str, term: int, commitment: str) -> None:
        """A leader cuts its wait short only if each earlier tenure is known to be over."""
        self._newest[node] = _Tenure(term, commitment)
        self._settled_by[node].add(commitment)
        process = self._cluster.up.get(node)
        if process and process.raft.leader:
            earlier = sorted(name for name, served in self._unsettled.items() if served < term)
            has_waited = process.clock.now() >= process.raft.leader.predecessors_end_at
            self._require(has_waited or not earlier, f"{node} begins without a proof of {earlier}")
            # `recover` may have lost any entry, so nothing in the log shows what is over.
            is_recovered = epoch_of(term) > epoch_of(process.machine.service_lease.term)
            self._require(has_waited or not is_recovered, f"{node} trusts a log after recover")
            for name in earlier:
                del self._unsettled[name]

    def serves(self, node: str) -> None:
        """A service starts only once the log tells every successor which proof to wait for."""
        if process := self._cluster.up.get(node):
            lease = process.machine.service_lease
            is_known = lease.held and _Tenure(lease.term, lease.commitment) == self._newest[node]
            self._require(is_known, f"{node} serves in a tenure that the state does not show")
            self._unsettled[node] = self._newest[node].term
            self._settled_by[node] = {self._newest[node].commitment}

    def applied(self, node: str) -> None:
        """`released` is committed only when nothing runs."""
        if process := self._cluster.up.get(node):
            lease = process.machine.service_lease
            if lease.term == self._newest[node].term and not lease.held:
                self._require(not self._runs(node), f"{node} has released services that still run")

    def stops(self, node: str) -> None:
        """The daemon has ended its tenure, and so may have proposed `released`."""
        self._unsettled.pop(node, None)

    def proves(self, node: str, secret: bytes) -> None:
        """A secret is revealed only when nothing of its tenure runs."""
        if commitment_of(secret) == self._newest[node].commitment:
            self._require(not self._runs(node), f"{node} proves the end of services that still run")
        if commitment_of(secret) in self._settled_by[node]:
            self._unsettled.pop(node, None)

    def finish(self) -> None:
        for one, other in self._lives.overlaps():
            self._require(False, f"{one} and {other} ran at once")
