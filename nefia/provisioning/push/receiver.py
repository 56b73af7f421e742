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
from nefia.base.text import printable
from nefia.config import Config
from nefia.config.files import writer
from nefia.config.files.data import MAX_NAMED, refuse
from nefia.config.push import amendments, local_changes, uncopied, uploads
from nefia.config.push.bundle import KIND, Bundle, check_audience
from nefia.config.push.changes import describe
from nefia.config.push.draft import data_after_rollback
from nefia.config.push.installation import (
    Installation,
    entries_at,
    left_out_by_rollback,
    stored_plan,
)
from nefia.config.push.loaded import Loaded
from nefia.config.push.plan import PushPlan
from nefia.config.push.store import Version
from nefia.config.service_files import File
from nefia.node.node import Node
from nefia.provisioning.clocks_and_io import Surroundings
from nefia.provisioning.push import messages
from nefia.provisioning.push.bundles import Bundles
from nefia.provisioning.push.collector import Collector
from nefia.provisioning.push.installer import Installer
from nefia.provisioning.push.messages import (
    Answer,
    Await,
    Check,
    Compare,
    Confirm,
    Fetch,
    FetchBody,
    Locate,
    Request,
    ReviewFallback,
    Store,
)
from nefia.provisioning.push.requirements import (
    attachments_of,
    new_obstacles,
    require_accepted,
    why_new_units_cannot_run,
)
from nefia.provisioning.statements import Statements
from nefia.state.records import Statement
from nefia.tls.operator_key import require_signed

MAX_WARNING_CHARACTERS = 2000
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
        last_good = self._node().machine.trials.last_good(before=statement.version)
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
            await on_disk(history.prune, last_good)
            await self.note_reload(is_pushed=True)
        else:
            await on_disk(amendments.install, self._config(), history, statement, files, now_s)
            await on_disk(history.prune, last_good)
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
            case Check(statement) | Store(statement):
                await self.verify(statement, is_check=isinstance(request, Check))
                if not self._node().may_lead:
                    return Answer(is_witness=True)
                if isinstance(request, Check):
                    self.bundles.require_may_lead(peer)  # The answer quotes the files.
                    return await self._check(peer, statement)
                return await self._keep(peer, version_of(statement))
            case ReviewFallback(statement):
                return await self._review_fallback(peer, statement)
            case Compare(statement):
                return await self._compare(peer, statement)
            case Locate(statement):
                return await self._locate(peer, statement)
            case Fetch(number, digest, offset):
                return await self.bundles.send(peer, Version(number, digest), offset)
            case FetchBody(name, offset):
                return await self.bundles.send_body(peer, name, offset)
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

    async def _check(self, peer: str, statement: Statement) -> Answer:
        data = await self.bundles.fetch(version_of(statement), [peer])
        config = self._config()
        if (files := await self.bundles.on_disk(self._amended_files, data)) is not None:
            return await self._check_amendment(data, files)
        cluster_id = self._node().cluster_id
        # A rollback on the leader is meant to undo the edits there.
        is_leader = self._node().node_id == self._node().leader_id != peer
        plan, pushed, lines = await self.bundles.on_disk(self._review, config, data, is_leader)
        await self._node().check_change(config.services, pushed.services, plan.tunnel_files())
        if why := await why_new_units_cannot_run(config, pushed):
            raise InvalidConfiguration(why)
        if plan.file_sets:
            await self._outside.in_thread(writer.check, config, cluster_id, statement, data)
        return Answer(lines=tuple(lines))

    async def _check_amendment(self, data: bytes, files: dict[Path, File]) -> Answer:
        config = self._config()
        plan, lines = await self.bundles.on_disk(
            lambda: amendments.review(config, Bundle.decode(data), files)
        )
        tunnel_files = evolve(plan, files=files, file_sets=()).tunnel_files()
        await self._node().check_change(config.services, config.services, tunnel_files)
        return Answer(lines=tuple(lines))

    async def _review_fallback(self, peer: str, statement: Statement) -> Answer:
        await self.verify(statement, is_check=False)
        node = self._node()
        if not node.may_lead:
            return Answer(is_witness=True)
        self.bundles.require_may_lead(peer)
        data = await self._obtain(version_of(statement))
        config = self._config()
        plan, _, lines = await self.bundles.on_disk(self._review, config, data, node.leads)
        require_accepted(node, *await self.bundles.on_disk(data_after_rollback, config, plan))
        return Answer(lines=tuple(lines))

    def _review(
        self, config: Config, data: bytes, is_leader: bool
    ) -> tuple[PushPlan, Config, list[str]]:
        """Validate a bundle, and return its plan, configuration and diff. Raises NefiaError."""
        self.bundles.store.finish()
        bundle = Bundle.decode(data)
        plan = PushPlan.of(config, bundle)
        plan.writes(config)
        refuse(plan.data(config))
        loaded, lacking, faults = plan.validate(config)
        present = PushPlan.present(config, plan)
        if obstacles := new_obstacles(config, loaded, lacking, self.loaded.edited(present), faults):
            is_missing = any(each.endswith("does not exist") for each in obstacles)
            hint = "create it there, or name it in the service's files: to have it copied"
            raise InvalidConfiguration("\n".join(obstacles), hint=hint if is_missing else "")
        found = entries_at(config, plan)
        stored = uploads.Uploads.of(
            config, self.bundles.history(), plan, found, is_leader=self._node().leads
        )
        plan = stored.added_to(plan)
        lines = describe(present, plan)
        if lines:
            lines[:0] = (
                printable(each, MAX_WARNING_CHARACTERS) for each in stored.warnings(config)
            )
            undone = self._undone(config, present, plan, is_leader)
            undone = [each for each in undone if each not in stored.known]
            lines += (messages.UNDONE + printable(each) for each in undone[:MAX_NAMED])
            left = local_changes.left_behind(config.services, plan)
            lines += dict.fromkeys(messages.LEFT + path for path in left)
        if lines and bundle.rollback_of:
            lines += left_out_by_rollback(config, self.bundles.history(), bundle.rollback_of, plan)
        return plan, loaded, lines

    def _undone(
        self, config: Config, present: PushPlan, coming: PushPlan, is_leader: bool
    ) -> list[str]:
        pushed = stored_plan(config, self.bundles.history(), self.bundles.store.installed())
        base = pushed or self.loaded.earliest() or present
        return [
            *local_changes.deleted(pushed, base, present, coming, is_leader=is_leader),
            *local_changes.overwritten(base, present, coming, is_leader=is_leader),
        ]

    async def _compare(self, peer: str, statement: Statement) -> Answer:
        """The paths come from the signed bundle, so no member can ask about any other file."""
        await self.verify(statement, is_check=True)
        if not self._node().may_lead:
            return Answer(is_witness=True)
        self.bundles.require_may_lead(peer)
        data = await self.bundles.fetch(version_of(statement), [peer])

        def digests() -> dict[str, str]:
            bundle = Bundle.decode(data)
            config = self._config()
            plan = PushPlan.of(config, bundle)
            services = plan.validate(config)[0].services
            declared = plan.data_rules(config).accepted
            return uncopied.digests(plan, services, declared, bundle.salt)

        found = await self.bundles.on_disk(digests)
        return Answer(lines=tuple(f"{digest} {path}" for path, digest in found.items()))

    async def _locate(self, peer: str, statement: Statement) -> Answer:
        await self.verify(statement, is_check=True)
        if not self._node().may_lead:
            return Answer(is_witness=True)
        self.bundles.require_may_lead(peer)
        data = await self.bundles.fetch(version_of(statement), [peer])

        def locate() -> bytes:
            config = self._config()
            pushed, _, _ = PushPlan.of(config, Bundle.decode(data)).validate(config)
            return attachments_of(pushed)

        return Answer(data=await self.bundles.on_disk(locate))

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
