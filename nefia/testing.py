"""A key-value store in memory, for the unit tests of a program that uses `nefia.Client().kv`.

It is the real client, the daemon's parser and the real state machine, without a socket, a disk or
other nodes between them. So its limits, versions and errors are those of a cluster.
"""

import json
import threading
from typing import Any

from nefia.admin.actions import kv as actions
from nefia.admin.parser import parse_request
from nefia.admin.protocol import AdminRequest, BadLine
from nefia.api import kv as api
from nefia.api.action import Consistency, Request
from nefia.api.parameters import json_bytes
from nefia.client.admin_client import encode_request
from nefia.client.attempts import SlotAttempts
from nefia.client.kv_client import KvClient
from nefia.guard import TERM
from nefia.state.commands import Change, validate
from nefia.state.machine import Machine
from nefia.state.records import KvOutcome, unless_refused

__all__ = ["Store"]


class Store:
    """An empty store in memory. Threads may share it. See docs/guides/kv.md.

    Its time stands still, so no request id expires. It has no `state_limit`.
    """

    def __init__(self) -> None:
        self._machine = Machine()
        self._lock = threading.Lock()
        self.term = 1
        """The term of the present leader."""

    @property
    def kv(self) -> KvClient:
        """A client as the present leader's service has it. Its writes carry the present term."""
        return KvClient(self._ask, {TERM: str(self.term)})

    def fail_over(self) -> None:
        """Begin the next term. The writes of every earlier `kv` raise LeaseLost from now on."""
        with self._lock:
            self.term += 1

    async def _ask[R](
        self, request: Request[R], request_id: str | None, consistency: Consistency | None
    ) -> R:
        with self._lock, SlotAttempts(request, request_id) as attempts:
            fields = attempts.request_in_slot.params()
            if attempts.request_id:
                fields["request_id"] = attempts.request_id
            parsed = parse_request(encode_request(request.action, 1, fields))
            if isinstance(parsed, BadLine):
                raise parsed.error
            return request.result_of(json.loads(json_bytes(self._perform(parsed))))

    def _perform(self, request: AdminRequest) -> Any:
        machine = self._machine
        if isinstance(request.params, api.KvGet):
            return actions.value_in(machine.kv, request.params)
        if isinstance(request.params, api.KvList):
            return actions.page_in(machine.kv, request.params)
        command = actions.command_of(request.params)
        validate(command, request.request_id)
        change = Change(machine.time_ms, request.request_id, command)
        [outcome] = machine.apply(machine.applied_index + 1, [change], term=self.term)
        written = unless_refused(outcome)
        assert isinstance(written, KvOutcome)
        return actions.written(None, request, written)
