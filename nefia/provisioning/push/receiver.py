"""Keeps this node's files at the cluster's version, and answers the other members' requests.

`nefia config push` commits a *statement* to the log: a version's number and digest, signed by the
operator. This node *accepts* the statement once it has verified the signature. It then fetches the
*bundle* with the files, writes them and reloads. The version is then *in force*. Until then, this
node starts no service. The exception is a leader that waits for its services before it changes
their files (`installer`).
"""

from collections.abc import Awaitable, Callable, Collection
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import TypeAlias, assert_never

import structlog
import trio
from attrs import evolve

from nefia.api.remarks import Remark
from nefia.api.status import ConfigVersions
from nefia.base.errors import (
    Conflict,
    InvalidConfiguration,
    NefiaError,
    Permission,
    ShuttingDown,
)
from nefia.config import Config
from nefia.config.files import writer
from nefia.config.push import amendments, uploads
from nefia.config.push.bundle import KIND, Bundle, check_audience
from nefia.config.push.draft import data_after_rollback
from nefia.config.push.installation import (
    Installation,
)
from nefia.config.push.loaded import Loaded
from nefia.config.push.plan import PushPlan
from nefia.config.push.store import Version
from nefia.config.service_files import File
from nefia.node.node import Node
from nefia.provisioning.clocks_and_io import Surroundings
from nefia.provisioning.push import messages, older_checks
from nefia.provisioning.push.bundles import Bundles
from nefia.provisioning.push.collector import Collector
from nefia.provisioning.push.installer import Installer
from nefia.provisioning.push.messages import (
    CHUNK_BYTES,
    Answer,
    Await,
    Confirm,
    Fetch,
    FetchBody,
    FetchStretches,
    Findings,
    Request,
    Review,
    Store,
)
from nefia.provisioning.push.requirements import (
    redirects_of,
    require_accepted,
    why_new_units_cannot_run,
)
from nefia.provisioning.push.review import Reviewed, Reviewer
from nefia.provisioning.statements import Statements
from nefia.state.records import Statement
from nefia.tls.operator_key import require_signed

FIRST_RETRY_SECONDS = 0.25
MAX_RETRY_SECONDS = 5.0
AWAIT_SECONDS = 15.0
"""How long an `Await` waits."""
VALIDATION_SECONDS = 45.0
"""How much longer it waits if an installation is still running."""

Reload: TypeAlias = Callable[[Callable[[], None]], Awaitable[bool]]
"""Applies nefia.yaml, and returns whether it was valid. It calls its argument as soon as the new
list of services is in force."""
Reread: TypeAlias = Callable[[Collection[Path]], Awaitable[None]]
"""Applies these files, and no other edit."""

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
        reread: Reread,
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
        self._reread = reread
        self.problem = ""
        """Why the last attempt to catch up has failed."""
        self._attempted = trio.Event()
        """Set and replaced after each such attempt, and when one begins a long wait."""
        self.is_installing = False
        """True while fetched files are being verified, validated, written and loaded."""
        self._installer: Installer | None = None
        self._has_started = False
        self.loaded = Loaded()
        self.notices: list[Remark] = []
        """They name the files that rollbacks have left or saved, as of the last reload."""
        self.collector = Collector(
            outside, node, self.bundles, lambda: self.in_force, partial(statements.accepted, KIND)
        )

    # This node's version.

    def wanted(self) -> Version:
        """Return the newest known version. An unverified one counts, since it may be genuine."""
        known = self._statements.committed(KIND), self._statements.accepted(KIND)
        return max(map(version_of, known), key=lambda version: version.number)

    def why_behind(self) -> str:
        """Return why this node may start no service, or "". It follows the applied state."""
        try:
            wanted = self.wanted()
        except NefiaError as error:
            return error.message
        if not wanted.number or wanted == self.in_force or not self._node().may_lead:
            return ""
        if self._installer and self._installer.is_waiting:
            return ""
        problem = f": {self.problem}" if self.problem else ""
        return f"it lacks version {wanted.number} of the pushed configuration{problem}"

    def is_catching_up(self) -> bool:
        """Return whether nothing has gone wrong so far with the newest version."""
        is_refused = any(self._statements.warnings())
        return self.versions() is not None and not (self.problem or is_refused)

    def why_not_installed(self) -> str:
        if self._installer and self._installer.is_waiting:
            return "it installs that version once its jobs have ended and its services have stopped"
        refused = "; ".join(each.fact() for each in self._statements.warnings())
        return self.problem or refused or "it has not caught up yet"

    def versions(self) -> ConfigVersions | None:
        """Return None before the first push, and on a witness."""
        with suppress(NefiaError):
            if (wanted := self.wanted().number) and self._node().may_lead:
                return ConfigVersions(cluster=wanted, node=self.in_force.number)
        return None

    async def run(self) -> None:
        """Answer requests and catch up, until cancelled. It must run in the nursery of the node."""
        with suppress(ShuttingDown):
            node = self._node()
            for call in messages.CALLS.values():
                node.calls.serve(call, self.perform)
            node.calls.serve(messages.REVIEW, self.review)
            older = older_checks.OlderChecks(self.review)
            for call in older_checks.CALLS.values():
                node.calls.serve(call, older.answer)
            node.calls.serve(messages.LIST_KEPT, self.collector.answer)
            if not self._has_started:
                await self.note_reload()
                self._has_started = True
            while not node.cluster_id:  # The statements from `join` count once the node is added.
                await node.replica.changed.wait()
            if node.may_lead:
                self._installer = Installer(self._outside, self.bundles, node, self._wake_waiters)
                await self._update_record(node)
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(self.collector.run)
                    await self._follow(node)

    async def note_reload(self, *, is_pushed: bool = False) -> None:
        """Note which files the services have read."""
        with suppress(NefiaError):
            if self._node().may_lead:
                await self.bundles.on_disk(self.loaded.note, self._config(), is_pushed)
                self.notices = await self.bundles.on_disk(uploads.remarks, self._config())

    async def _update_record(self, node: Node) -> None:
        """Correct what an earlier cluster or nefia 0.2.0 has left in the store."""
        statement = self._statements.accepted(KIND)
        is_new_cluster = self._statements.cluster_at_start not in ("", node.cluster_id)
        with suppress(NefiaError):
            if statement and version_of(statement) == self.in_force:  # 0.2.0 kept no statement.
                await self.bundles.on_disk(self.bundles.history().add_pushed, statement)
            elif self.in_force.number and is_new_cluster and statement is None:
                # `restore` has written files of which that version says nothing.
                await self.bundles.on_disk(self.bundles.store.install, Version(), {})
                self.in_force = Version()

    async def _follow(self, node: Node) -> None:
        pause = FIRST_RETRY_SECONDS
        while node.may_lead:
            statement = self._statements.accepted(KIND)
            if statement is None or version_of(statement) == self.in_force:
                pause = FIRST_RETRY_SECONDS
                await self._statements.wait_for_change()
            elif not await self._catch_up(statement):
                with self._outside.move_on_after(pause):
                    await self._statements.wait_for_change()
                pause = min(2 * pause, MAX_RETRY_SECONDS)

    async def _catch_up(self, statement: Statement) -> bool:
        """Make one attempt, and return whether the next need not wait."""
        version = version_of(statement)

        def release() -> None:
            """Let services start, before the running services have reread their files."""
            self.in_force = version
            self.problem = ""
            assert self._installer is not None
            self._installer.release()

        # To verify and to note large files takes seconds, for which a leader must not step down.
        self.is_installing = True
        try:
            data = await self.bundles.whole(version)
            if data is None:
                self.is_installing = False
                data = await self._obtain(version)
                self.is_installing = True
            await self._install(statement, data, release)
        except NefiaError as error:
            first_line = error.message.partition("\n")[0]
            problem = "; ".join(filter(None, (first_line, error.hint)))
            if problem != self.problem:
                _log.warning("push_not_installed", version=version.number, reason=problem)
                await self.bundles.scrub(await self.bundles.on_disk(self.bundles.stored, version))
            self.problem = problem
        else:
            if self.in_force == version:
                _log.info("push_installed", version=version.number)
                self.collector.wake()
        finally:
            self.is_installing = False
        self._wake_waiters()
        return not self.problem

    def _wake_waiters(self) -> None:
        self._attempted.set()
        self._attempted = trio.Event()

    async def _until_superseded(self, statement: Statement) -> None:
        while self._statements.accepted(KIND) == statement:
            await self._statements.wait_for_change()

    async def _obtain(self, version: Version) -> bytes:
        servers = filter(self.bundles.may_lead, self.bundles.connected())
        return await self.bundles.obtain(version, servers)

    async def _install(
        self, statement: Statement, data: bytes, release: Callable[[], None]
    ) -> None:
        now_s = int(self._outside.utc().timestamp())
        history = self.bundles.history()
        needed = self._node().machine.trials.worth_keeping()
        on_disk = self.bundles.on_disk
        files = await on_disk(self._amended_files, data)
        if files is None:
            assert self._installer is not None
            installation = Installation(
                self._config(), history, statement, data, now_s, is_leader=self._node().leads
            )
            superseded = partial(self._until_superseded, statement)
            if not await self._installer.install(installation, superseded):
                return
            if not await self._reload(release):
                raise InvalidConfiguration("nefia.yaml was not reloaded; run nefia config check")
            await on_disk(history.prune, needed)
            await self.note_reload(is_pushed=True)
        else:
            await on_disk(amendments.install, self._config(), history, statement, files, now_s)
            await on_disk(history.prune, needed)
            release()
            await self._reread(files)
            await on_disk(self.loaded.note_amendment, self._config(), files)

    def _amended_files(self, data: bytes) -> dict[Path, File] | None:
        """Return the only files that this node takes from a bundle, if that is an amendment."""
        return amendments.files_to_write(self._config(), Bundle.decode(data), self.in_force)

    # Requests.

    async def perform(self, peer: str, request: Request) -> Answer:
        """Perform the request of a member, which may be this node. Raises NefiaError."""
        match request:
            case Store(statement):
                await self.verify(statement, is_check=False)
                if not self._node().may_lead:
                    return Answer(is_witness=True)
                return await self._keep(peer, version_of(statement))
            case Fetch(number, digest, offset):
                return await self.bundles.send(peer, Version(number, digest), offset)
            case FetchBody(name, offset):
                return await self.bundles.send_body(peer, name, [(offset, offset + CHUNK_BYTES)])
            case FetchStretches(name, stretches):
                return await self.bundles.send_body(peer, name, stretches)
            case Await(number):
                return await self._await(number)
            case Confirm(number):
                return await self._confirm(number)
            case _:
                assert_never(request)

    async def verify(self, statement: Statement, *, is_check: bool) -> None:
        """Raise NefiaError unless the pinned key has signed `statement` for this purpose."""
        if statement.kind != KIND:
            raise Permission("the statement was not signed as a configuration")
        cluster_id = self._node().cluster_id
        audience = check_audience(cluster_id) if is_check else cluster_id
        await self.bundles.on_disk(require_signed, self._statements.directory, audience, statement)

    async def review(self, peer: str, request: Review) -> Findings:
        """Perform the `Review` of a member, which may be this node. Raises NefiaError."""
        await self.verify(request.statement, is_check=not request.is_fallback)
        if not self._node().may_lead:
            return Findings(is_witness=True)
        self.bundles.require_may_lead(peer)  # The answer quotes the files.
        if request.is_fallback:
            return await self._review_fallback(request.statement)
        return await self._review_push(peer, request.statement)

    async def _review_push(self, peer: str, statement: Statement) -> Findings:
        data = await self.bundles.fetch(version_of(statement), [peer])
        try:
            return await self._review_bundle(peer, statement, data)
        except NefiaError:
            await self.bundles.scrub(data)
            raise

    async def _review_bundle(self, peer: str, statement: Statement, data: bytes) -> Findings:
        node = self._node()
        # A rollback on the leader is meant to undo the edits there.
        reviewer = self._reviewer(keeps_edits=node.node_id == node.leader_id != peer)
        config = reviewer.config

        def review() -> Reviewed:
            bundle = Bundle.decode(data)
            files = amendments.files_to_write(config, bundle, self.in_force)
            if files is None:
                return reviewer.of_version(bundle, compares=True)
            return reviewer.of_amendment(bundle, files)

        found = await self.bundles.on_disk(review)
        await node.check_change(config.services, found.pushed.services, found.plan.tunnel_files())
        if why := await why_new_units_cannot_run(config, found.pushed):
            raise InvalidConfiguration(why)
        if found.plan.file_sets:
            await self._outside.in_thread(writer.check, config, node.cluster_id, statement, data)
        return evolve(
            found.findings, redirects=await redirects_of(self._outside, node, found.pushed)
        )

    async def _review_fallback(self, statement: Statement) -> Findings:
        data = await self._obtain(version_of(statement))
        node = self._node()
        reviewer = self._reviewer(keeps_edits=node.leads)
        on_disk = self.bundles.on_disk
        found = await on_disk(lambda: reviewer.of_version(Bundle.decode(data), compares=False))
        require_accepted(node, *await on_disk(data_after_rollback, reviewer.config, found.plan))
        return found.findings

    def _reviewer(self, *, keeps_edits: bool) -> Reviewer:
        return Reviewer(
            config=self._config(),
            history=self.bundles.history(),
            loaded=self.loaded,
            is_leader=self._node().leads,
            keeps_edits=keeps_edits,
        )

    async def _keep(self, peer: str, version: Version) -> Answer:
        accepted = version_of(self._statements.accepted(KIND))
        if version.number <= accepted.number and version != accepted:
            raise Conflict(
                f"version {accepted.number} has been pushed meanwhile",
                hint="check this node's files, and run the command again",
            )
        data = await self.bundles.obtain(version, [peer])

        def changed() -> set[str]:
            config = self._config()
            with suppress(NefiaError):  # The installation reports that.
                if self._amended_files(data) is None:
                    return self.loaded.changed_by(config, PushPlan.of(config, Bundle.decode(data)))
            return set()

        return Answer(lines=tuple(sorted(await self.bundles.on_disk(changed))))

    async def _await(self, number: int) -> Answer:
        def is_in_force() -> bool:
            # The number alone is not enough, since it may come from an earlier cluster.
            return self.in_force == self.wanted() and self.in_force.number >= number

        def is_only_waiting() -> bool:
            """The rest is a part of the version's trial, which the command follows."""
            is_waiting = self._installer is not None and self._installer.is_waiting_long
            return is_waiting and self.wanted().number == number

        for seconds in (AWAIT_SECONDS, VALIDATION_SECONDS):
            with self._outside.move_on_after(seconds):
                # The version counts only once the services have seen their new files.
                while self._node().may_lead and (self.is_installing or not is_in_force()):
                    if is_only_waiting():
                        break
                    await self._attempted.wait()
                return Answer(is_witness=not self._node().may_lead)
            if self.problem or not self.is_installing:
                break
        if not is_in_force():
            raise Conflict(self.why_not_installed())
        return Answer()

    async def _confirm(self, number: int) -> Answer:
        statement = self._statements.accepted(KIND)
        if statement is None or statement.version != number:
            raise Conflict(f"it has not accepted version {number}")
        await self.verify(statement, is_check=False)  # The key may have been replaced since.
        if not self._node().may_lead:
            return Answer(is_witness=True)
        is_loaded = await self.bundles.on_disk(self.loaded.is_on_disk, self._config())
        if self.in_force != self.wanted() or not is_loaded:
            raise Conflict("it has not loaded its files")
        return Answer()
