"""Takes `nefia config push` through its steps, on the node where the operator has run it.

The command sends a *statement*, which is the operator's signature of the packed files, the
*bundle*. First `check` has the members validate the bundle and describe the changes. After the
operator's confirmation, `push` has the servers store the bundle, and that of its fallback. It
then commits the statement to the log, which begins the trial, and waits for the installations. The
push is noted on disk as *pending* until the commit, so that `run` can finish it after a crash.
"""

import math
import os
import shlex
from collections.abc import Awaitable, Callable, Container, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial

import structlog
import trio
from attrs import asdict, evolve
from msgspec.structs import replace

from nefia.admin.actions.action import performs
from nefia.api.pushes import ConfigCheck, ConfigPush, PushChecked, Pushed, SignedFiles
from nefia.base import race
from nefia.base.caller import caller_user, describe_caller, set_caller
from nefia.base.errors import (
    Conflict,
    InvalidArgument,
    InvalidConfiguration,
    NefiaError,
    NewerFormat,
    NoQuorum,
    OutcomeUnknown,
    Overloaded,
    PeerUnreachable,
)
from nefia.client.attempts import BETWEEN_LEADERS
from nefia.config import Config
from nefia.config.push import uncopied
from nefia.config.push.bundle import KIND
from nefia.config.push.draft import Draft, draft, draft_fallback
from nefia.config.push.source import Source
from nefia.config.push.store import Version
from nefia.node.node import Node
from nefia.provisioning.clocks_and_io import Surroundings
from nefia.provisioning.push import messages, older_checks
from nefia.provisioning.push.messages import (
    UNREACHABLE,
    Answer,
    Await,
    Confirm,
    Findings,
    Request,
    Review,
    Store,
)
from nefia.provisioning.push.planner import TrialPlanner
from nefia.provisioning.push.receiver import AWAIT_SECONDS, VALIDATION_SECONDS, Receiver, version_of
from nefia.provisioning.push.requirements import (
    require_accepted,
    require_free_queues,
    require_holders,
    require_one_link,
)
from nefia.provisioning.statements import Statements
from nefia.services.checks.network import redirected
from nefia.state.cluster.statements import decode_statement, decode_submission, encode_submission
from nefia.state.commands import BeginTrial
from nefia.state.records import Fallback, ServiceChange, Statement
from nefia.state.records.trials import MAX_NAMED_FILES, trial_text

STEP_SECONDS = AWAIT_SECONDS + 5.0
"""How long a member may take for one request, and the cluster to elect a leader for the commit."""
BODY_SECONDS = 150.0
"""How much longer it may take with a large bundle. That moves 128 MiB at 10 Mbit/s."""
LEADER_SECONDS = 5.0
"""How long a push waits for the end of an election before it begins."""
RETRY_SECONDS = 0.5
RESUME_SECONDS = 600
"""For this long after its confirmation, an interrupted push continues by itself. Later it would
surprise the operator."""
UPGRADE_HINT = "upgrade all members first; nefia cluster members -o wide has their versions"
TRANSIENT = (*BETWEEN_LEADERS, OutcomeUnknown, Overloaded)

type Answers[T] = Mapping[str, T | NefiaError]

_log = structlog.get_logger("nefia.push")


class Sender:
    """Performs the admin actions of a push. The arguments are as for `Receiver`."""

    def __init__(
        self,
        outside: Surroundings,
        config: Callable[[], Config],
        node: Callable[[], Node],
        statements: Statements,
        receiver: Receiver,
    ) -> None:
        self._outside = outside
        self._config = config
        self._node = node
        self._statements = statements
        self._receiver = receiver
        self._bundles = receiver.bundles
        self._planner = TrialPlanner(outside, config, node, receiver.bundles)
        self._one_push = trio.Lock()
        self._interrupted = trio.Event()

    @performs(ConfigCheck)
    async def check(self, request: ConfigCheck) -> PushChecked:
        """Have all reachable members check the files. Raises NefiaError if any refuses."""
        statement, source = _arguments(request)
        await self._require_ready()
        async with self._one_push:
            await self._receiver.verify(statement, is_check=True)
            await self._planner.catch_up()
            # It is chosen first, so that a push which arrives during the check causes a conflict.
            version = self._statements.next_version(KIND)
            drafted = await self._draft(statement, source)
            self._bundles.offered[statement.body] = drafted.data
            try:
                seconds = _patience(drafted, validates=True) + uncopied.WHOLE_SECONDS
                answers = await self._review(Review(statement), seconds)
            finally:
                del self._bundles.offered[statement.body]
        refusals = {
            name: each
            for name, each in answers.items()
            if isinstance(each, NefiaError) and not isinstance(each, UNREACHABLE)
        }
        if refusals:
            await self._bundles.scrub(drafted.data)  # This node may have sent a corrupt content.
            hint = "fix that, and run the command again"
            if name := source.rollback_of:
                # A kept version cannot be edited, and an earlier release may have accepted it.
                hint += (
                    f". If the mistake is in version {name} itself, take what you need from nefia "
                    f"config diff --show-secrets files {name}, and push that"
                )
            raise InvalidConfiguration(
                f"the push is refused by {', '.join(refusals)}:\n{_listed(refusals)}", hint=hint
            )
        findings = _with_files(answers)
        attachments = {name: each.attachments for name, each in findings.items()}
        require_one_link(self._config(), self._node(), attachments)
        if not source.force:
            _require_nothing_undone(findings)
        if not (source.force or source.rollback_of):
            await self._bundles.on_disk(_require_deleted_everywhere, findings)
            _require_checks_to_arrive(findings, drafted.services)
        changes = {name: each.preview() for name, each in findings.items()}
        unequal = uncopied.differing([each.uncopied for each in findings.values()])
        absent = [name for name, each in answers.items() if isinstance(each, NefiaError)]
        is_same = drafted.changes == [] and not any(changes.values())
        # The cause of a failure may be gone by now.
        is_retry = is_same and bool(self._node().machine.trials.failures)
        is_needless = is_same and not is_retry and await self._is_confirmed(version - 1, absent)
        if not is_needless:
            self._require_majority(answers)
            require_holders(self._node(), drafted, absent)
            require_free_queues(self._node(), drafted)
        if not (source.rollback_of or source.is_staged):  # This node has the new files already.
            changes[self._node().node_id] = drafted.changes or []
        checked = PushChecked(version, changes, absent, is_needless, unequal)
        if is_needless:
            return checked
        forecast = await self._planner.forecast(drafted.data, drafted.services, version)
        return replace(checked, **asdict(forecast))

    async def _is_confirmed(self, number: int, absent: Sequence[str]) -> bool:
        """Return whether all members but the absent ones run this version."""
        answers = await self._ask_all(Confirm(number), but={*absent})
        doubts = {name: it.message for name, it in answers.items() if isinstance(it, NefiaError)}
        if doubts:
            _log.warning("push_repeats_version", version=number, reasons=doubts)
        return not doubts

    async def _draft(self, statement: Statement, source: Source) -> Draft:
        """Pack the bundle that the command has signed. Raises NefiaError."""
        in_force = self._receiver.in_force
        newest = self._receiver.wanted()
        if newest.number and in_force != newest and not (source.force or source.rollback_of):
            problem = self._receiver.why_not_installed()
            raise Conflict(
                f"this node lacks version {newest.number}, so a push from here would undo it: "
                f"{problem}",
                hint="let this node catch up, or push from another; --force pushes anyway",
            )
        last = in_force if in_force == newest else Version()
        history = self._bundles.history()
        drafted = await self._bundles.on_disk(
            draft, self._config(), self._node().node_id, history, last, source, statement.body
        )
        for what, level in drafted.levels.items():
            if self._node().replica.feature_level < level:
                raise NewerFormat(
                    f"a member runs a version of nefia that does not know {what}", hint=UPGRADE_HINT
                )
        require_accepted(self._node(), drafted.places, drafted.local)
        return drafted

    @performs(ConfigPush)
    async def push(self, request: ConfigPush) -> Pushed:
        """Store and commit the files, and wait for the members. Raises NefiaError."""
        statement, source = _arguments(request)
        await self._require_ready()
        version = version_of(statement)
        async with self._one_push:
            await self._receiver.verify(statement, is_check=False)
            drafted = await self._draft(statement, source)
            base = self._receiver.in_force
            earlier = None
            if not drafted.is_amendment:
                arguments = self._config(), self._bundles.history(), base, drafted.data
                earlier = await self._bundles.on_disk(self._receiver.loaded.edited_away, *arguments)
            set_caller(source.user or caller_user())  # The signature covers this name.
            _log.info("push_begins", version=version.number, by=describe_caller("this node"))
            await self._bundles.on_disk(self._bundles.store.keep, version, drafted.data)
            trial = replace(
                BeginTrial.of(statement),
                services=tuple(sorted(drafted.services)),
                fallback=await self._keep_fallback(request, source, drafted, version.number + 1),
                stays_because=request.stays_because,
                no_revert=request.no_revert,
                migrating=self._migrating(source, drafted),
                is_rollback=bool(source.rollback_of),
            )
            trial.check()
            try:
                await self._set_pending(trial)
                pushed = await self._store_and_commit(trial, _patience(drafted))
            except OutcomeUnknown:
                raise
            except NefiaError:
                await self._set_pending(None)
                raise
            else:
                await self._set_pending(None)
            finally:
                self._interrupted.set()  # `run` finishes whatever is still pending.
        answers = await self._ask_all(Await(version.number), _patience(drafted, validates=True))
        await self._receiver.collector.keep_edited_away(base.number, earlier)
        behind = {n: each.message for n, each in answers.items() if isinstance(each, NefiaError)}
        return replace(pushed, installed=[*_with_files(answers)], behind=behind)

    def _migrating(self, source: Source, drafted: Draft) -> tuple[str, ...]:
        if source.rollback_of.isdecimal():
            return self._node().machine.trials.unmigrated(int(source.rollback_of))
        return drafted.migrating

    async def _keep_fallback(
        self, request: ConfigPush, source: Source, drafted: Draft, number: int
    ) -> Fallback | None:
        """Pack and store the rollback that the command has signed too. Raises NefiaError."""
        if not request.fallback:
            return None
        signed = decode_statement(request.fallback)
        if signed.version != number:
            raise InvalidArgument(f'"fallback" must be signed as version {number}')
        await self._receiver.verify(signed, is_check=False)
        source = evolve(source, rollback_of=str(request.fallback_to))
        arguments = self._config(), self._node().node_id, self._bundles.history(), source
        back, data = await self._bundles.on_disk(
            draft_fallback, *arguments, drafted.data, signed.body
        )
        await self._bundles.on_disk(self._bundles.store.keep, version_of(signed), data)
        return replace(
            Fallback.of(request.fallback_to, signed),
            changes=tuple(
                ServiceChange(it, keeps_variables=True) for it in back.keeps_variables_of
            ),
            private_files=tuple(map(trial_text, back.private_files[:MAX_NAMED_FILES])),
        )

    async def why_not_back(self, fallback: Statement) -> str:
        """On the leader, return why a rollback to `fallback` would be refused now, or "".

        A standby that finds the files invalid keeps its own, which harms nobody.
        """
        answers = await self._review(Review(fallback, is_fallback=True), STEP_SECONDS)
        own = answers.get(self._node().node_id)
        if isinstance(own, NefiaError):
            return own.message
        try:
            _require_nothing_undone(_with_files(answers))
        except Conflict as refusal:
            return f"without --force, {refusal.message}"
        return ""

    async def run(self) -> None:
        """Finish a confirmed push that a crash or an error has interrupted, until cancelled."""
        while True:
            self._interrupted = trio.Event()
            async with self._one_push:
                is_over = await self._resume()
            with self._outside.move_on_after(math.inf if is_over else RETRY_SECONDS):
                await self._interrupted.wait()

    async def _resume(self) -> bool:
        """Make one attempt at the pending push, and return whether none is left."""
        if (pending := await self._bundles.on_disk(self._bundles.store.pending)) is None:
            return True
        try:
            command = decode_submission(pending.decode(errors="replace"))
            statement = command.statement
            is_needed = statement.version >= self._statements.next_version(KIND)
            age_seconds = self._outside.utc().timestamp() - statement.signed_s
            if is_needed and abs(age_seconds) < RESUME_SECONDS:
                trial = command if isinstance(command, BeginTrial) else BeginTrial.of(statement)
                await self._store_and_commit(trial)
        except (*TRANSIENT, NewerFormat):  # The feature level is unknown until there is a leader.
            return False
        except NefiaError as error:
            _log.warning("push_abandoned", reason=error.message)
        await self._set_pending(None)
        return True

    async def _set_pending(self, trial: BeginTrial | None) -> None:
        if trial is not None:
            content = encode_submission(trial).encode()
            await self._bundles.on_disk(self._bundles.store.set_pending, content)
            return
        with suppress(NefiaError):  # It expires by itself.
            await self._bundles.on_disk(self._bundles.store.set_pending, None)

    async def _store_and_commit(self, trial: BeginTrial, seconds: float = STEP_SECONDS) -> Pushed:
        """Return the result of the push, as far as it is known before the installations."""
        stored = await self._store(trial.statement, self._node().configuration.ids, seconds)
        if trial.fallback:  # A witness could submit the signature if this push failed.
            await self._store(trial.fallback.after(trial.version), stored, seconds)
        _log.info("push_stored", version=trial.version, members=[*stored])
        # The services may run on something else than the version in force, or have a new image.
        leader = stored.get(self._node().leader_id or "")
        answers = [leader] if leader and trial.version > 1 else stored.values()
        reloaded = {name for each in answers for name in each.lines}
        trial = await self._planner.completed(trial, reloaded)
        await self._commit(trial)
        return Pushed(trial.version, [], {}, services=[*trial.services])

    async def _store(
        self, statement: Statement, members: Container[str], seconds: float
    ) -> dict[str, Answer]:
        """Have enough servers store a bundle, and return their answers. Raises NefiaError."""
        others = {name for name in self._node().configuration.ids if name not in members}
        answers = await self._ask_all(Store(statement), seconds, but=others)
        if conflict := next((it for it in answers.values() if isinstance(it, Conflict)), None):
            raise conflict
        self._require_majority(answers)
        return _with_files(answers)

    async def _commit(self, command: BeginTrial) -> None:
        deadline = self._outside.clock.now() + STEP_SECONDS
        while True:
            try:
                await self._statements.submit(command)  # Repeating it is harmless.
            except TRANSIENT as error:
                if self._outside.clock.now() >= deadline:
                    raise OutcomeUnknown(
                        f"version {command.version} is not committed yet: {error.message}",
                    ) from None
                await self._outside.sleep(RETRY_SECONDS)
            else:
                _log.info("push_committed", version=command.version)
                return

    async def _require_ready(self) -> None:
        node = self._node()
        node.replica.require_member()
        if not node.may_lead:
            raise Conflict(
                "this node is a witness, which has no services to push",
                hint="run the command on a node that may lead",
            )
        if not await node.replica.until(lambda: bool(node.leader_id), LEADER_SECONDS):
            raise node.replica.not_leader()

    def _require_majority(self, answers: Answers[Answer | Findings]) -> None:
        """Raise NoQuorum unless every majority of the voters has a server that has answered.

        Otherwise a server could be elected with the votes of witnesses, and find the files nowhere.
        A member that has not said whether it is a witness counts as a server.
        """
        node = self._node()
        voters = node.configuration.voters
        reports = {name: node.member_health.report_of(name) for name in voters}
        holders = {name for name, report in reports.items() if report is None or report.may_lead}
        needed = needed_holders(len(holders), len(voters))
        if len(holders & _with_files(answers).keys()) < needed:
            failed = {n: it for n, it in answers.items() if isinstance(it, NefiaError)}
            raise NoQuorum(
                f"a push needs {needed} of the {len(holders)} voters that are not witnesses, so "
                f"that its files survive the loss of a node:\n{_listed(failed)}",
                hint="bring those nodes back or remove them, and run the command again",
            )

    async def _ask_all(
        self, request: Request, seconds: float = STEP_SECONDS, *, but: Container[str] = ()
    ) -> Answers[Answer]:
        async def ask(name: str) -> Answer:
            if name == self._node().node_id:
                return await self._receiver.perform(name, request)
            return await messages.ask(self._node(), name, request, seconds)

        return await self._from_all(ask, but)

    async def _review(self, request: Review, seconds: float) -> Answers[Findings]:
        node = self._node()

        async def ask(name: str) -> Findings:
            if name == node.node_id:
                return await self._receiver.review(name, request)
            if node.calls.knows(name, messages.REVIEW):
                return await messages.call(node, name, messages.REVIEW, request, seconds)
            return await older_checks.review(node, name, request, seconds)

        return await self._from_all(ask, but=())

    async def _from_all[T](
        self, ask: Callable[[str], Awaitable[T]], but: Container[str]
    ) -> Answers[T]:
        """Ask all members at once, including this node.

        It gives up on a member when the connection to that ends. One that has just lost its power
        would otherwise cost the whole time limit.
        """
        node = self._node()
        answers: dict[str, T | NefiaError] = {}

        async def answer_of(name: str) -> T | NefiaError:
            try:
                return await ask(name)
            except NefiaError as error:
                return error

        async def until_unreachable(name: str) -> T | NefiaError:
            while node.certificate_of(name):  # The mesh has no event for this.
                await self._outside.sleep(RETRY_SECONDS)
            return PeerUnreachable("it is not reachable")

        async def collect(name: str) -> None:
            if name == node.node_id:
                answers[name] = await answer_of(name)
            elif node.certificate_of(name):
                waits = partial(answer_of, name), partial(until_unreachable, name)
                answers[name] = await race.first(*waits)
            else:
                answers[name] = await until_unreachable(name)

        async with trio.open_nursery() as nursery:
            for name in sorted(each for each in node.configuration.ids if each not in but):
                nursery.start_soon(collect, name)
        return dict(sorted(answers.items()))


def _patience(drafted: Draft, *, validates: bool = False) -> float:
    """Return how many seconds a member may take for one request about this bundle."""
    seconds = STEP_SECONDS
    if validates and drafted.has_file_sets:
        seconds += VALIDATION_SECONDS
    if drafted.is_large:
        seconds += BODY_SECONDS
    return seconds


def needed_holders(servers: int, voters: int) -> int:
    """Return how many servers must store a bundle.

    That is a majority of the servers, and enough that the remaining voters are no majority. If the
    witnesses alone are a majority, it takes all servers.
    """
    majority_of_servers = servers // 2 + 1
    in_every_majority = voters - voters // 2
    return max(majority_of_servers, min(servers, in_every_majority))


def _require_nothing_undone(findings: Mapping[str, Findings]) -> None:
    lines = (f"  {name}: {each}" for name, found in findings.items() for each in found.undone)
    if undone := "\n".join(lines):
        raise Conflict(
            "this would delete or overwrite what a service or an operator has changed on a server, "
            f"and what no push has copied:\n{undone}",
            hint="move a service's data out of its files:, and push an edit from the server that "
            "has it. To discard these changes, add --force to nefia config push or rollback",
        )


def _require_checks_to_arrive(findings: Mapping[str, Findings], changed: Container[str]) -> None:
    """Raise Conflict if a changed service would fail its trial by a redirect that it sends now."""
    for each in findings.values():
        for name, location in each.redirects.items():
            if name in changed:
                raise Conflict(
                    f"{name} would fail its trial, since {redirected(location)}",
                    hint="if this push itself ends that redirect, add --force",
                )


def _require_deleted_everywhere(findings: Mapping[str, Findings]) -> None:
    """Raise Conflict if a path that this node has deleted would stay on another server. Blocks.

    No push deletes it, since it may be a package's file that nefia has only overwritten.
    """
    commands = [
        f"  on {name}: rm -r {shlex.quote(path)}"
        for name, found in findings.items()
        for path in found.left
        if not os.path.lexists(path)
    ]
    if commands:
        why = "A push deletes nothing outside files:, so a failover would bring that back"
        raise Conflict(
            "\n".join(["other servers still have what is deleted here; run", *commands, why]),
            hint="to keep it there, add --force",
        )


def _with_files[T: Answer | Findings](answers: Answers[T]) -> dict[str, T]:
    """Return the successful answers, without those of witnesses."""
    return {n: it for n, it in answers.items() if not (isinstance(it, NefiaError) or it.is_witness)}


def _listed(errors: Mapping[str, NefiaError]) -> str:
    def lines(error: NefiaError) -> Iterable[str]:
        return (error.message + (f"; {error.hint}" if error.hint else "")).splitlines()

    return "\n".join(f"  {name}: {line}" for name, error in errors.items() for line in lines(error))


def _arguments(request: SignedFiles) -> tuple[Statement, Source]:
    try:
        salt = bytes.fromhex(request.salt)
    except ValueError:
        raise InvalidArgument('"salt" is not hex') from None
    source = Source(salt, request.user, request.rollback_of, request.force, request.is_staged)
    return decode_statement(request.statement), source
