"""Keeps this node's files at the cluster's version, and answers the other members' requests."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import TypeAlias, assert_never

import structlog
import trio

from nefia.api.status import ConfigVersions
from nefia.base.errors import (
    Conflict,
    InvalidConfiguration,
    NefiaError,
    Permission,
    ShuttingDown,
)
from nefia.config import Config
from nefia.config.push.bundle import KIND, Bundle, check_audience
from nefia.config.push.changes import describe
from nefia.config.push.plan import PushPlan, current
from nefia.config.push.store import Version
from nefia.config.service_files import current_text
from nefia.node.node import Node
from nefia.provisioning.push import messages
from nefia.provisioning.push.bundles import Bundles
from nefia.provisioning.push.messages import Answer, Await, Check, Fetch, Request, Store
from nefia.provisioning.push.requirements import new_obstacles, why_new_units_cannot_run
from nefia.provisioning.statements import Statements
from nefia.provisioning.surroundings import Surroundings
from nefia.state.records import Statement
from nefia.tls.operator_key import require_signed

FIRST_RETRY_SECONDS, MAX_RETRY_SECONDS = 0.25, 5.0
AWAIT_SECONDS = 15.0

Reload: TypeAlias = Callable[[Callable[[], None]], Awaitable[bool]]
"""Applies nefia.yaml, and returns whether it was valid. It calls its argument as soon as the new
list of services is in force."""

_log = structlog.get_logger("nefia.push")


def version_of(statement: Statement | None) -> Version:
    return Version(statement.version, statement.body) if statement else Version()


class Receiver:
    """One daemon's side of pushes. `node` raises NefiaError while none runs.

    `config` returns the running configuration.
    """

    def __init__(
        self,
        outside: Surroundings,
        config: Callable[[], Config],
        node: Callable[[], Node],
        statements: Statements,
        reload: Reload,
    ) -> None:
        path = config().path
        assert path is not None
        self.bundles = Bundles(outside, path, node)
        self.in_force = self.bundles.store.installed()
        """The version whose files are installed and loaded."""
        self._outside = outside
        self._config = config
        self._node = node
        self._statements = statements
        self._reload = reload
        self.problem = ""
        """Why the last attempt to catch up has failed."""
        self._attempted = trio.Event()
        """Set and replaced after each such attempt."""

    # This node's version.

    def _wanted(self) -> Version:
        """Return the newest known version. An unverified one counts, since it may be genuine."""
        known = self._statements.committed(KIND), self._statements.accepted(KIND)
        return max(map(version_of, known), key=lambda version: version.number)

    def why_behind(self) -> str:
        """Return why this node may start no service, or "". It follows the applied state."""
        try:
            wanted = self._wanted()
        except NefiaError as error:
            return error.message
        if not wanted.number or wanted == self.in_force or not self._node().may_lead:
            return ""
        problem = f": {self.problem}" if self.problem else ""
        return f"it lacks version {wanted.number} of the pushed configuration{problem}"

    def versions(self) -> ConfigVersions | None:
        """Return None before the first push, and on a witness."""
        with suppress(NefiaError):
            if (wanted := self._wanted().number) and self._node().may_lead:
                return ConfigVersions(cluster=wanted, node=self.in_force.number)
        return None

    async def run(self) -> None:
        """Answer requests and catch up, until cancelled. It must run in the nursery of the node."""
        with suppress(ShuttingDown):
            node = self._node()
            for call in messages.CALLS.values():
                node.calls.serve(call, self.perform)
            await self._follow(node)

    async def _follow(self, node: Node) -> None:
        pause = FIRST_RETRY_SECONDS
        while not node.cluster_id:  # The statements from `join` count once the node is added.
            await node.replica.changed.wait()
        while node.may_lead:
            version = version_of(self._statements.accepted(KIND))
            if not version.number or version == self.in_force:
                pause = FIRST_RETRY_SECONDS
                await self._statements.wait_for_change()
            elif not await self._catch_up(version):
                with self._outside.move_on_after(pause):
                    await self._statements.wait_for_change()
                pause = min(2 * pause, MAX_RETRY_SECONDS)

    async def _catch_up(self, version: Version) -> bool:
        def release() -> None:
            """End the hold before the kept services reread their files, which may take long."""
            self.in_force, self.problem = version, ""

        try:
            data = await self.bundles.obtain(
                version, filter(self.bundles.may_lead, self.bundles.connected())
            )
            await self.bundles.on_disk(self._install, self._config(), version, data)
            if not await self._reload(release):
                raise InvalidConfiguration("nefia.yaml was not reloaded; run nefia config check")
        except NefiaError as error:
            problem = "; ".join(filter(None, (error.message.partition("\n")[0], error.hint)))
            if problem != self.problem:
                _log.warning("push_not_installed", version=version.number, reason=problem)
            self.problem = problem
        else:
            _log.info("push_installed", version=version.number)
        self._attempted.set()
        self._attempted = trio.Event()
        return not self.problem

    def _install(self, config: Config, version: Version, data: bytes) -> None:
        """Write the files, unless they are invalid here: the daemon would not start again."""
        plan = PushPlan.of(config, Bundle.decode(data))
        writes = plan.writes(config)
        plan.validate(config)
        self.bundles.store.install(version, writes)

    # Requests.

    async def perform(self, peer: str, request: Request) -> Answer:
        """Perform the request of a member, which may be this node. Raises NefiaError."""
        match request:
            case Check(statement) | Store(statement):
                await self.verify(statement, is_check=isinstance(request, Check))
                if not self._node().may_lead:
                    return Answer(is_witness=True)
                if isinstance(request, Check):
                    self.bundles.require_may_lead(peer)  # The answer quotes the files.
                    return await self._check(peer, version_of(statement))
                return await self._keep(peer, version_of(statement))
            case Fetch(number, digest, offset):
                return await self.bundles.send(peer, Version(number, digest), offset)
            case Await(number):
                return await self._await(number)
            case _:
                assert_never(request)

    async def verify(self, statement: Statement, *, is_check: bool) -> None:
        """Raise NefiaError unless the pinned key has signed `statement` for this purpose."""
        if statement.kind != KIND:
            raise Permission("the statement was not signed as a configuration")
        cluster_id = self._node().cluster_id
        audience = check_audience(cluster_id) if is_check else cluster_id
        await self.bundles.on_disk(require_signed, self._statements.directory, audience, statement)

    async def _check(self, peer: str, version: Version) -> Answer:
        data = await self.bundles.fetch(version, [peer])
        is_sender = peer == self._node().node_id
        config = self._config()
        pushed, lines = await self.bundles.on_disk(self._review, config, data, is_sender)
        if why := await why_new_units_cannot_run(config, pushed):
            raise InvalidConfiguration(why)
        return Answer(lines=tuple(lines))

    def _review(self, config: Config, data: bytes, is_sender: bool) -> tuple[Config, list[str]]:
        """Validate a bundle, and return the new configuration and its diff. Raises NefiaError."""
        plan = PushPlan.of(config, Bundle.decode(data))
        plan.writes(config)
        loaded, lacking = plan.validate(config)
        if obstacles := new_obstacles(config, loaded, lacking):
            raise InvalidConfiguration("\n".join(obstacles))
        # The sender's files are the new ones already, so its last version shows the difference.
        if is_sender and (last := self.bundles.stored(self.in_force)):
            return loaded, describe(PushPlan.of(config, Bundle.decode(last)), plan)
        files = {path: now for path, new in plan.files.items() if (now := current(path, new))}
        return loaded, describe(PushPlan(current_text(config), files), plan)

    async def _keep(self, peer: str, version: Version) -> Answer:
        accepted = version_of(self._statements.accepted(KIND))
        if version.number <= accepted.number and version != accepted:
            raise Conflict(
                f"version {accepted.number} has been pushed meanwhile",
                hint="check this node's files, and run the command again",
            )
        await self.bundles.obtain(version, [peer])
        return Answer()

    async def _await(self, number: int) -> Answer:
        with self._outside.move_on_after(AWAIT_SECONDS):
            while self._node().may_lead and self.in_force.number < number:
                await self._attempted.wait()
            return Answer(is_witness=not self._node().may_lead)
        refused = "; ".join(map(str, self._statements.warnings()))
        raise Conflict(self.problem or refused or "it has not caught up yet")
