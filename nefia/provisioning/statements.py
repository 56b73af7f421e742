"""Decides which of the log's signed statements this node accepts, and remembers them.

A node acts only on `accepted`: the newest statement of a kind that its pinned operator key has
signed. Those are kept in a file beside nefia.yaml. So a node never returns to an earlier version,
whether it replays the log with an empty data directory or a hostile member repeats an old
statement. If `recover` has cut a statement from the log, a node that has it submits it again.
"""

import json
import math
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path

import structlog
import trio

from nefia.admin.actions.action import performs
from nefia.api import cluster as api
from nefia.api.history import ConfigPushed
from nefia.api.remarks.daemon import StatementRefused
from nefia.api.remarks.remark import StatusWarning
from nefia.base.errors import Conflict, NefiaError, NotLeader
from nefia.config.push.bundle import KIND as PUSH_KIND
from nefia.node.node import Node
from nefia.provisioning.clocks_and_io import Surroundings
from nefia.state.cluster.statements import (
    Submission,
    decode_statement,
    decode_submission,
    encode_statement,
    encode_submission,
)
from nefia.state.commands import PutStatement
from nefia.state.records import Statement, unless_refused
from nefia.tls.keystore import MODES, STATEMENTS, write_file
from nefia.tls.operator_key import require_signed

RETRY_SECONDS = 2.0
"""How often a statement is verified or submitted again, since the operator may pin a key."""

_log = structlog.get_logger("nefia.statements")


class Statements:
    """The statements of a daemon with TLS. `node` raises NefiaError while none runs."""

    def __init__(self, outside: Surroundings, directory: Path, node: Callable[[], Node]) -> None:
        self._outside = outside
        self.directory = directory
        """The directory of nefia.yaml and the operator key."""
        self._node = node
        self._cluster_id, self._accepted = read_statements(directory)
        self.cluster_at_start = self._cluster_id
        """The cluster whose statements this node had when its daemon started, or ""."""
        self._problems: dict[str, StatementRefused] = {}
        """For each kind, why the log's statement is not the accepted one."""
        self._changed = trio.Event()

    def accepted(self, kind: str) -> Statement | None:
        """Return the newest statement that this node has verified. Raises like `node`."""
        return self._accepted.get(kind) if self._cluster_id == self._node().cluster_id else None

    def committed(self, kind: str) -> Statement | None:
        """Return the log's statement, which is not verified. Raises like `node`."""
        return self._node().machine.statements.records.get(kind)

    def next_version(self, kind: str) -> int:
        known = self.accepted(kind), self.committed(kind)
        return 1 + max((each.version for each in known if each), default=0)

    async def wait_for_change(self) -> None:
        """Wait until this node accepts another statement, of any kind."""
        await self._changed.wait()

    def warnings(self) -> list[StatusWarning]:
        return [*self._problems.values()]

    async def submit(self, command: Submission) -> None:
        """Commit through the leader. Raises like `commit` and `Forwarder.forward`."""
        try:
            await self.commit(command)
        except NotLeader:
            await self._node().forwarder.ask_leader(api.PutStatement(encode_submission(command)))

    @performs(api.PutStatement)
    async def put_statement(self, request: api.PutStatement) -> api.Committed:
        command = decode_submission(request.statement)
        await self.commit(command)
        return api.Committed(command.version)

    async def commit(self, command: Submission) -> None:
        """Commit a statement on the leader, which verifies it so that no junk uses up versions.

        Raises Conflict unless its version is new, and like `require_signed` and `Replica.change`.
        """
        statement = command.statement
        node = self._node()
        node.replica.require_leader()
        await self._outside.in_thread(require_signed, self.directory, node.cluster_id, statement)
        is_new = self.committed(statement.kind) != statement
        unless_refused(await node.replica.change(command))
        if is_new and statement.kind == PUSH_KIND:
            await node.history.record(ConfigPushed(statement.version))

    async def run(self) -> None:
        """Follow the log until cancelled. It must run in the nursery of the node."""
        replica = self._node().replica
        seen = replica.applier.machine.statements.records
        woken = trio.Event()

        def observe() -> None:
            if replica.applier.machine.statements.records is not seen:
                woken.set()

        replica.observers.append(observe)
        while True:
            seen = replica.applier.machine.statements.records
            woken = trio.Event()
            is_settled = await self._reconcile(seen)
            with self._outside.move_on_after(math.inf if is_settled else RETRY_SECONDS):
                await woken.wait()

    async def _reconcile(self, committed: Mapping[str, Statement]) -> bool:
        """Accept or submit what is newer, and return whether the log and this node agreed."""
        problems = {}
        is_settled = True
        for kind in sorted({*committed, *self._accepted}):
            try:
                theirs = committed.get(kind)
                ours = self.accepted(kind)
                if theirs == ours:
                    continue
                is_settled = False
                if theirs and (not ours or _may_follow(theirs, ours)):
                    await self._accept(theirs)
                elif ours:
                    await self._submit_again(ours, theirs)
            except NefiaError as error:
                problems[kind] = StatementRefused(kind, error.message)
                if problems[kind] != self._problems.get(kind):
                    _log.warning("statement_refused", kind=kind, reason=error.message)
        self._problems = problems
        return is_settled

    async def _accept(self, statement: Statement) -> None:
        cluster_id = self._node().cluster_id
        await self._outside.in_thread(require_signed, self.directory, cluster_id, statement)
        earlier = self._accepted if cluster_id == self._cluster_id else {}
        accepted = earlier | {statement.kind: statement}
        await self._outside.in_thread(_write, self.directory, cluster_id, accepted)
        self._cluster_id = cluster_id
        self._accepted = accepted
        _log.info("statement_accepted", kind=statement.kind, version=statement.version)
        self._changed.set()
        self._changed = trio.Event()

    async def _submit_again(self, ours: Statement, theirs: Statement | None) -> None:
        """Put back a statement that the log lacks. That is harmless if the log only lags."""
        if theirs is not None and theirs.signed_s > ours.signed_s:
            # A node that `recover` left out must not undo what the operator has signed since.
            raise Conflict(
                f"this node has version {ours.version} from before a recovery; delete "
                f"{self.directory / STATEMENTS} and restart nefia"
            )
        with suppress(NefiaError):
            await self.submit(PutStatement.of(ours))


def _may_follow(theirs: Statement, ours: Statement) -> bool:
    """Two statements share a version after `recover`, and so do a push and the unused fallback of
    the push before it. The one that was signed later counts."""
    return (theirs.version, theirs.signed_s) >= (ours.version, ours.signed_s)


def read_statements(directory: Path) -> tuple[str, dict[str, Statement]]:
    """Return the cluster's id and the accepted statements. An invalid file counts as empty."""
    path = directory / STATEMENTS
    try:
        saved = json.loads(path.read_bytes())
        statements = map(decode_statement, saved["statements"])
        return str(saved["cluster_id"]), {each.kind: each for each in statements}
    except (OSError, ValueError, TypeError, KeyError, NefiaError) as error:
        if not isinstance(error, FileNotFoundError):
            _log.warning("statements_forgotten", path=str(path), reason=str(error))
        return "", {}


def _write(directory: Path, cluster_id: str, accepted: Mapping[str, Statement]) -> None:
    saved = {"cluster_id": cluster_id, "statements": [*map(encode_statement, accepted.values())]}
    write_file(directory / STATEMENTS, json.dumps(saved).encode(), MODES[STATEMENTS])
