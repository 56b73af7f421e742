"""Builds the parts that send alerts, and connects them to the daemon and its node.

On the leader, `Reporter` turns the history into messages, `Courier` delivers them, and `Heartbeat`
calls an outside monitor. On every server, `LostQuorum` reports that nothing can be committed, and
`Probe` sends test messages.

Alerts are not a service, because they must go out just when the services do not run.
"""

from collections.abc import Callable, Iterator
from functools import partial

import trio

from nefia.alerts.channels import KnownChannels
from nefia.alerts.courier import ATTEMPT_FOR_LEADER, Courier
from nefia.alerts.heartbeat import Heartbeat
from nefia.alerts.lost_quorum import LostQuorum
from nefia.alerts.probe import SEND_TEST, Probe
from nefia.alerts.reporter import Reporter
from nefia.alerts.situation import is_serving
from nefia.api.remarks import StatusWarning
from nefia.base.clock import NodeClock
from nefia.node.node import Node


class Alerts:
    """It outlives the node's restarts. `node` raises NefiaError while none runs."""

    def __init__(
        self, node_id: str, clock: NodeClock, channels: KnownChannels, node: Callable[[], Node]
    ) -> None:
        self.channels = channels
        self._clock = clock
        self._lost_quorum = LostQuorum(node_id, clock, channels, node)

    async def run(self) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.channels.run)
            nursery.start_soon(self._lost_quorum.run)

    def attach(self, node: Node) -> Probe:
        """Give a new node its tasks and warnings before it runs. Return the actions' owner."""
        courier = Courier(node, self._clock, self.channels)
        probe = Probe(node, self.channels, courier)
        reporter = Reporter(node, self._clock, self.channels, courier, self._lost_quorum)
        heartbeat = Heartbeat(self._clock, self.channels, partial(is_serving, node))

        def warnings() -> Iterator[StatusWarning]:
            yield from filter(None, [self.channels.warning])
            yield from courier.warnings()
            yield from heartbeat.warnings()

        self._lost_quorum.attach(node)
        node.calls.serve(ATTEMPT_FOR_LEADER, courier.attempt_for_leader)
        node.calls.serve(SEND_TEST, probe.send_test)
        node.leader_tasks += [reporter.run, heartbeat.run]
        node.alert_channels = self._count_channels
        node.conditions.add_source(warnings)
        return probe

    async def _count_channels(self) -> int:
        """Without TLS nothing announces a new channel, so the file is read again."""
        return len((await self.channels.refresh()).for_messages)
