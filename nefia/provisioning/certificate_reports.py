"""Asks the members which certificates and keys they have, from feature level 3 on."""

from collections.abc import Awaitable, Callable, Iterable

import trio
from attrs import frozen

from nefia.api.action import Request
from nefia.api.certificates import CertificateReport, Report
from nefia.base.errors import NefiaError
from nefia.node.node import Node

ASK_SECONDS = 5.0


@frozen
class Reports:
    """`node` raises NefiaError while none runs, and so do all methods."""

    node_id: str
    node: Callable[[], Node]
    own_report: Callable[[], Awaitable[Report]]

    async def ask[R](self, node_id: str, request: Request[R]) -> R:
        return await self.node().forwarder.ask(node_id, request, ASK_SECONDS)

    async def of(self, node_id: str) -> Report:
        if node_id == self.node_id:
            return await self.own_report()
        return (await self.ask(node_id, CertificateReport())).report

    async def of_all(self, node_ids: Iterable[str]) -> dict[str, Report | NefiaError]:
        """Ask them at once, and return the error of each that does not answer."""
        reports: dict[str, Report | NefiaError] = {}

        async def ask(node_id: str) -> None:
            try:
                reports[node_id] = await self.of(node_id)
            except NefiaError as error:
                reports[node_id] = error

        async with trio.open_nursery() as nursery:
            for node_id in sorted(node_ids):
                nursery.start_soon(ask, node_id)
        return reports
