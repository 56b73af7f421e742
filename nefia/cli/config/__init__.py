"""`nefia config`: check nefia.yaml, push its services to all members, and roll a push back.

A push sends a *bundle*: the `services:` of nefia.yaml with the files that they name. The command
signs the bundle's digest with the operator key twice. With the first signature, the members only
check the bundle and report what would change. The second, after the operator's confirmation, lets
them install it. A rollback pushes a kept bundle again, as a new version.

The command then waits for the version's trial (`trial`). Since no daemon has the key, it has
also signed the rollback with which the leader goes back if that trial fails.
"""

import os
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, nullcontext, suppress
from functools import partial
from pathlib import Path

import click
from msgspec import to_builtins
from msgspec.structs import replace
lazy import trio

from nefia.api.cluster import GetStatus
from nefia.api.pushes import ConfigCheck, ConfigPush, PushChecked, Pushed, ReloadCheck, Stays
from nefia.api.status import Status
from nefia.base.caller import MAX_USER_CHARACTERS
from nefia.base.errors import (
    Conflict,
    InvalidArgument,
    InvalidConfiguration,
    NefiaError,
    NotFound,
    OutcomeUnknown,
    Permission,
    TLSFailed,
)
from nefia.base.text import listed, printable, quoted
from nefia.cli.config import history as config_history
from nefia.cli.config import trial as config_trial
from nefia.cli.config.old_daemon import (
    notes_before_upgrade,
    require_upgradable,
)
from nefia.cli.config.provider_preview import show_left_behind
from nefia.cli.confirmation import confirm
from nefia.cli.framework import Group, Setup, pass_setup
from nefia.cli.options import yes_option
from nefia.cli.output import line, note, show
from nefia.client.admin_client import Answer
lazy from nefia.api.remarks.node import VirtualIpOnOtherLink
lazy from nefia.base.secret_files import UnusableFile
lazy from nefia.cli.config.reload_order import require_standbys_first
lazy from nefia.cli.config.staging import staged_bundle
lazy from nefia.config import Config
lazy from nefia.config.environment import with_env_file
lazy from nefia.config.files.reading import collect
lazy from nefia.config.files.trees import WRITERS_RECORD, known
lazy from nefia.config.kinds import advice, kind_of, problems
lazy from nefia.config.push.amendments import amended
lazy from nefia.config.push.bundle import (
    KIND,
    SALT_BYTES,
    Bundle,
    Origin,
    check_audience,
    digest_of,
    pack,
    repack,
)
lazy from nefia.config.push.changes import describe, summary
lazy from nefia.config.push.content_store import body_named_by
lazy from nefia.config.push.draft import not_portable
lazy from nefia.config.push.fallback import NoWayBack, WayBack, way_back
lazy from nefia.config.push.history import History
lazy from nefia.config.push.installation import is_untouched
lazy from nefia.config.push.plan import PushPlan
lazy from nefia.config.push.replaced_keys import with_present_keys
lazy from nefia.config.push.rollback import for_rollback, require_nothing_revoked
lazy from nefia.config.push.uncopied import IMAGE
lazy from nefia.config.queue_worker import describe_stops, planned_stop_seconds
lazy from nefia.config.service_files import directory_of, files_of, is_inside
lazy from nefia.config.tunnel.references import tunnel_names
lazy from nefia.config.validation import check_scripts, cluster
lazy from nefia.config.validation.programs import lacking, missing_hook_files
lazy from nefia.services import machine_faults
lazy from nefia.services.virtual_ip import placement
lazy from nefia.services.virtual_ip.interfaces import missing_interfaces
lazy from nefia.state.cluster.statements import encode_statement
lazy from nefia.tls.operator_key import require_key, sign

PUSH_SECONDS = 150.0
"""The time limit for the daemon's answer. It exceeds the limits of all steps of a push."""
LARGE_PUSH_SECONDS = 900.0
"""The same for a bundle with a body."""
CATCH_UP_SECONDS = 60.0
STATUS_SECONDS = 3.0
"""How long a check waits for the daemon, without which it works too."""


@click.group(cls=Group)
def config() -> None:
    """Check the configuration file, push its services to all members, or roll them back."""


config.add_command(config_history.history)
config.add_command(config_history.diff)


@config.command()
@click.argument("file", required=False, type=click.Path())
@pass_setup
def check(setup: Setup, file: str | None) -> None:
    """Validate nefia.yaml, or FILE, as the daemon does when it starts, and against this machine."""
    if file is not None:
        setup.config = file
    require_upgradable(setup)
    config = setup.load()
    _require_usable_env_files(config)
    lacks = _require_no_mistakes(config)
    _require_no_machine_faults(setup, config)
    _require_reloadable(setup, config)
    require_standbys_first(setup, config)
    notes = [*lacks, *_lacking(config), *cluster.advice(config), *advice(config)]
    try:
        collect(config)
    except NefiaError as error:
        notes.append(f"A push from here would be refused: {error.message}.")
    notes += notes_before_upgrade(setup, config)
    warnings = [*check_scripts.warnings(config)]
    verdict = "is valid, but a check cannot work" if warnings else "is correct"
    stop_ms = round(sum(map(planned_stop_seconds, config.services)) * 1000)
    found = {"file": config.path, "notes": [*warnings, *notes], "stop_timeout_ms": stop_ms}
    show(found, f"{config.path} {verdict}.")
    for sentence in warnings:
        note(f"warning: {sentence}")
    for sentence in notes:
        note(sentence)
    if config.services:
        note(describe_stops(config.services))


_dry_run = click.option(
    "--dry-run", is_flag=True, help="Check and show the changes, but make none."
)
_no_revert = click.option(
    "--no-revert",
    is_flag=True,
    help="Leave this version in force if it fails its trial, as after a change of the database "
    "that the earlier code cannot work with.",
)


def _sources(_context: click.Context, _option: click.Parameter, pairs: list[str]) -> dict[str, str]:
    """Parse the values of --file, and return each source by its listed path."""
    sources = {}
    for pair in pairs:
        path, _, source = pair.partition("=")
        if not (os.path.isabs(path) and source):
            raise click.BadParameter(f"{quoted(pair)} is not like /srv/shop=./dist")
        path = os.path.normpath(path)
        if path in sources:
            raise click.BadParameter(f"{quoted(path)} has two sources")
        sources[path] = os.path.join(os.getcwd(), source)
    return sources


@config.command()
@click.option(
    "--file",
    "sources",
    multiple=True,
    metavar="LISTED=SOURCE",
    callback=_sources,
    help="Give LISTED, a path in `files:`, the content of SOURCE. Nothing is written to LISTED "
    "until the push is accepted. It may be repeated.",
)
@yes_option
@_dry_run
@_no_revert
@click.option(
    "--force",
    is_flag=True,
    help="Push even if nothing differs, this node lacks the newest version or fails "
    "`config check` for a fact of its machine, or a file has become too large to be copied.",
)
@pass_setup
def push(
    setup: Setup, sources: dict[str, str], yes: bool, dry_run: bool, no_revert: bool, force: bool
) -> None:
    """Give all members this node's services, and the files that they name.

    Every reachable member checks them first. The changes apply without a failover, and a member
    that is down catches up when it returns. It needs root, mTLS and the operator key.

    The new version is on trial until the services that it changes have been ready for 10 s. If one
    of them fails, the leader goes back to the last good version, unless that could do harm. The
    command waits for the result.
    """
    config = config_to_push(setup)
    # The other servers check the files that change there, but this one has them already.
    if (lacks := _require_no_mistakes(config)) and not force:
        hint = "to push something else meanwhile, add --force"
        raise InvalidConfiguration(" ".join(lacks).removesuffix("."), hint=hint)
    if not force:
        _require_no_machine_faults(setup, config)
    signed = push_of(setup, config, sources, force=force, no_revert=no_revert)
    with signed.staged():
        checked = signed.check(is_brief=yes and not dry_run)
        if not force:
            signed.require_no_repeat(checked.result)
            _require_equal_files(checked.result)
        if left_out := ", ".join(_left_out(config)):
            note(f"Not copied: {left_out}. To copy a file, name it in its service's files:.")
        if signed.is_wanted(checked, yes=yes, dry_run=dry_run):
            remark = f", without {left_out}" if left_out else ""
            show(signed.commit(checked.result.version, remark).json | {"changed": True})


def config_to_push(setup: Setup) -> Config:
    """Load nefia.yaml. Raises NefiaError if this user or this node cannot push."""
    _require_root()
    config = setup.load_cluster()
    if not config.cluster.tls_enabled:
        raise TLSFailed(
            "a push needs TLS, which is not enabled on this node",
            hint="enable TLS (docs/operate/certificates.md), or edit and reload each node",
        )
    _require_key(config)
    return config


def push_of(
    setup: Setup,
    config: Config,
    sources: dict[str, str] | None = None,
    *,
    force: bool = False,
    no_revert: bool = False,
) -> SignedPush:
    """Prepare a push of this node's files as they are now, but for the `sources` of --file."""
    status = setup.call(GetStatus())
    known.load(WRITERS_RECORD)
    packing = partial(pack, config)
    if sources:
        status = status if force else _caught_up(setup, status)
        packing = partial(repack, staged_bundle(config, sources, force=force))
    return SignedPush(
        setup, config, status, packing, force=force, no_revert=no_revert, is_staged=bool(sources)
    )


def push_of_file(setup: Setup, config: Config, path: Path) -> SignedPush:
    """Prepare a push of the version in force, with the file that this node now has at `path`.

    If no version can be amended, as before the first push, it is a push of all this node's files.
    """
    assert config.path is not None
    status = setup.call(GetStatus())
    history = History(config.path, status.cluster_id or "")
    if bundle := amended(config, history, path):
        return SignedPush(setup, config, status, partial(repack, bundle), is_staged=True)
    return SignedPush(setup, config, status, partial(pack, config))


def _caught_up(setup: Setup, status: Status) -> Status:
    """Give this node time to install the newest version, and return its status then.

    A script's next push may come while a slow or restarted server is still at the last one.
    """
    deadline = time.monotonic() + CATCH_UP_SECONDS
    while time.monotonic() < deadline:
        versions = status.config_version
        if versions is None or versions.node == versions.cluster:
            break
        time.sleep(config_trial.POLL_SECONDS)
        status = setup.call(GetStatus())
    return status


@config.command()
@click.argument("version", required=False)
@yes_option
@_dry_run
@_no_revert
@click.option(
    "--force",
    is_flag=True,
    help="Go on although edits on a server are undone, or deleted peers or tokens come back. "
    "With --yes, also accept a version that is not verified.",
)
@pass_setup
def rollback(
    setup: Setup, version: str | None, yes: bool, dry_run: bool, no_revert: bool, force: bool
) -> None:
    """Push a kept VERSION again, as a new version. The default is the last good one before this.

    `nefia config history` lists the versions. The alert channels stay as they are. It needs root
    and the operator key.
    """
    _require_root()
    config = config_history.load_leniently(setup)
    _require_key(config)
    status = setup.call(GetStatus())
    assert config.path is not None
    history = History(config.path, status.cluster_id or "")
    name = _last_good(setup, status) if version is None else version
    kept = history.find(name)
    as_kept = history.bundle(kept)
    if not force:
        require_nothing_revoked(config, as_kept)
    with_keys = with_present_keys(config, as_kept)
    if with_keys != as_kept:
        note(f"The hub's key of version {name} has been replaced, so the present key stays.")
    bundle = for_rollback(config, history, as_kept)
    if bundle != with_keys:
        note(f"The alert channels have changed since version {name}, and stay as they are now.")
    is_brief = yes and not dry_run
    if why := history.why_unverified(kept):
        # Even a check is signed, and runs the version's validators as root.
        _review(config, name, bundle, why, is_brief=is_brief)
        _accept_unverified(name, yes=yes, force=force)
    pack = partial(repack, bundle)
    signed = SignedPush(
        setup, config, status, pack, rollback_of=name, force=force, no_revert=no_revert
    )
    checked = signed.check(is_brief=is_brief)
    if version is None and checked.result.unchanged and bundle != with_keys:
        raise Conflict(
            "the newest version has changed only the alert channels, which a rollback keeps",
            hint="name a version that nefia config history lists, or use nefia alerts remove",
        )
    if signed.is_wanted(checked, yes=yes, dry_run=dry_run):
        pushed = signed.commit(checked.result.version, f", with the files of version {name}")
        show(pushed.json | {"changed": True})


def _last_good(setup: Setup, status: Status) -> str:
    if status.config_version is None:
        raise NotFound(
            "there is no push to roll back on this node",
            hint="run the command on a server; nefia config history lists what it has kept",
        )
    return str(config_trial.last_good_version(setup, status.config_version.cluster))


def _review(config: Config, name: str, bundle: Bundle, why: str, *, is_brief: bool) -> None:
    """Show what is about to be signed, as this process and not the daemon has worked it out."""
    plan = PushPlan.of(config, bundle)
    changes = describe(PushPlan.present(config, plan), plan)
    line(f"Version {name} is not verified: {why}. Its differences from this node's files:")
    for change in (summary(changes) if is_brief else changes) or ["none"]:
        line(f"  {change}")


def _accept_unverified(name: str, *, yes: bool, force: bool) -> None:
    if force:
        return
    hint = f"review it with nefia config diff --show-secrets files {name}, and add --force"
    if yes:  # It stands for the question about the push, not for this one.
        raise Permission(
            f"version {name} is not verified, so the daemon could have changed it", hint=hint
        )
    note(f"To see the full differences, run nefia config diff --show-secrets files {name}.")
    question = f"Version {name} is not verified, so the daemon could have changed it. Trust it?"
    confirm(question, yes=False, hint=hint, refusal=Permission)


class SignedPush:
    """One bundle on its way through the daemon: call `check`, `is_wanted` and then `commit`.

    `pack` makes the bundle from a random salt and its `Origin`. The daemon gets the signed digest
    and no files, and packs the same bytes itself. If it cannot, the push `is_staged`, and all three
    calls belong inside `staged`.
    """

    def __init__(
        self,
        setup: Setup,
        config: Config,
        status: Status,
        pack: Callable[[bytes, Origin], bytes],
        *,
        rollback_of: str = "",
        force: bool = False,
        no_revert: bool = False,
        is_staged: bool = False,
    ) -> None:
        self._setup = setup
        self._config = config
        self._status = status
        self._force = force
        self._no_revert = no_revert
        self._is_rollback = bool(rollback_of)
        self._salt = os.urandom(SALT_BYTES)
        user = os.environ.get("SUDO_USER") or "root"
        self._user = printable(user[:MAX_USER_CHARACTERS])
        self._bundle = pack(self._salt, Origin(self._user, status.node_id, rollback_of))
        self._source = self._salt.hex(), self._user, rollback_of, force, is_staged
        self._is_staged = is_staged
        self._checked: PushChecked | None = None
        self._ways_back: dict[int, WayBack | NoWayBack] = {}
        self._seconds = LARGE_PUSH_SECONDS if body_named_by(self._bundle) else PUSH_SECONDS

    def staged(self) -> AbstractContextManager[None]:
        if not self._is_staged:
            return nullcontext()
        return self._history().store.staging(digest_of(self._bundle), self._bundle)

    def _signed(self, audience: str, version: int, bundle: bytes) -> str:
        directory = directory_of(self._config)
        return encode_statement(sign(directory, audience, KIND, version, digest_of(bundle)))

    def _history(self) -> History:
        assert self._config.path is not None
        return History(self._config.path, self._status.cluster_id or "")

    def _way_back(self, checked: PushChecked) -> WayBack | NoWayBack:
        """Return what becomes of the version if it fails."""
        if self._no_revert:
            return NoWayBack(Stays.NO_REVERT.clause(checked.version))
        if checked.stays_because or not checked.back_to:
            return NoWayBack(checked.stays_because or Stays.UNSIGNED.clause())
        to = checked.back_to
        if to not in self._ways_back:
            pushed = Bundle.decode(self._bundle)
            self._ways_back[to] = way_back(self._config, self._history(), to, pushed)
        return self._ways_back[to]

    def _request(self, version: int) -> ConfigPush:
        """Sign the push, and as the version after it the rollback for the case that it fails."""
        cluster_id = self._status.cluster_id or ""
        request = ConfigPush(self._signed(cluster_id, version, self._bundle), *self._source)
        assert self._checked is not None, "the check gives the version"
        if self._checked.is_during_trial:  # That trial may have ended during the question.
            self.check_quietly()
        back = self._way_back(self._checked)
        if isinstance(back, NoWayBack):
            return replace(request, stays_because=back.why, no_revert=self._no_revert)
        origin = Origin(self._user, self._status.node_id, str(back.to))
        fallback = self._signed(cluster_id, version + 1, repack(back.bundle, self._salt, origin))
        return replace(request, fallback=fallback, fallback_to=back.to)

    def check(self, *, is_brief: bool = False) -> Answer[PushChecked]:
        """Have the members check the bundle, and show its diff, or if `is_brief` only a summary."""
        checked = self.check_quietly()
        if not checked.result.unchanged:
            _show_changes(self._status.node_id, checked.result, is_brief=is_brief)
            show_left_behind(self._setup, self._config, self._bundle)
            if self._is_rollback and (undone := checked.result.undoes):
                note(f"This undoes changes of {listed(undone)} that have passed their trial.")
            _show_way_back(self._way_back(checked.result))
        if absent := ", ".join(checked.result.unreachable):
            note(f"Not checked on these unreachable members: {absent}.")
        return checked

    def _require_packed_on(self, newest: int) -> None:
        """Raise Conflict if another version has come since this node's files were read.

        What the push does not replace is as in the version before, so it would undo the other.
        """
        versions = self._status.config_version
        if newest and newest != (versions.node if versions else 0):
            raise Conflict(
                f"version {newest} has arrived while this command was reading the files",
                changed=False,
                hint="run the command again",
            )

    def check_quietly(self) -> Answer[PushChecked]:
        versions = self._status.config_version
        audience = check_audience(self._status.cluster_id or "")
        statement = self._signed(audience, 1 + (versions.cluster if versions else 0), self._bundle)
        try:
            request = ConfigCheck(statement, *self._source)
            checked = self._setup.answer(request, timeout=self._seconds)
        except OutcomeUnknown:
            raise OutcomeUnknown(
                "the daemon did not finish the check", changed=False, hint="run the command again"
            ) from None
        except InvalidArgument as error:
            error.hint = error.hint or "if nefia was upgraded, restart this node's daemon"
            raise
        except KeyboardInterrupt:
            note("\nInterrupted. Nothing was changed.")
            raise
        if self._is_staged and not self._force:
            self._require_packed_on(checked.result.version - 1)
        self._checked = checked.result
        return checked

    def require_no_repeat(self, checked: PushChecked) -> None:
        """Raise NefiaError if this only repeats a push that has failed and was rolled back.

        That has put the good files back on this node too. Without this, a script's second attempt
        would find nothing to push, and take its deployment for a success. With --file, that attempt
        brings the bad files again.
        """
        if self._is_staged or checked.changes.get(self._status.node_id):
            return
        before = config_trial.known_trials(self._setup).get(checked.version - 2)
        if before and before.reverted_to and is_untouched(self._config, self._history()):
            config_trial.report_failure(self._setup, before, changed=False)

    def is_wanted(self, checked: Answer[PushChecked], *, yes: bool, dry_run: bool) -> bool:
        """Return whether to go on, and otherwise show the command's result. Raises if refused."""
        found = checked.result
        if found.unchanged and not self._force:
            same = unchanged_push(found)
            if not dry_run:
                config_trial.await_good(self._setup, same.version)
            result = checked.json if dry_run else to_builtins(same)
            show(result | {"changed": False}, f"Nothing to push. {_in_force(same)}.")
            return False
        if dry_run:
            note("This was a dry run, so nothing was changed.")
            show(checked.json | {"changed": False})
            return False
        confirm("Push these changes?", yes=yes)
        return True

    def commit(self, version: int, remark: str) -> Answer[Pushed]:
        """Install the bundle, and wait until it has proven to work. Raises NefiaError."""
        answer = self.install(version, remark)
        if config_trial.await_good(self._setup, version):
            line(f"Version {version} is good.")
        return answer

    def install(self, version: int, remark: str) -> Answer[Pushed]:
        """Install the bundle. Its trial goes on without this command."""
        request = self._request(version)
        try:
            answer = self._setup.answer(request, timeout=self._seconds)
        except OutcomeUnknown as error:
            error.hint = (
                "this node's daemon tries to finish the push for ten minutes, also after a "
                "restart; nefia config history shows the result"
            )
            raise
        except KeyboardInterrupt:
            note("\nInterrupted. The daemon goes on with the push if it has received it.")
            raise
        pushed = answer.result
        if pushed.installed:
            line(f"{_in_force(pushed)}{remark}.")
        for name, reason in pushed.behind.items():
            note(f"{name} starts no service until it has caught up: {reason}")
        return answer


def _show_way_back(back: WayBack | NoWayBack) -> None:
    if isinstance(back, NoWayBack):
        note(f"If this version fails, it stays in force, since {back.why}.")
    elif back.private_files:
        note(
            f"If this version fails, {printable(listed(back.private_files))} will be as in version "
            f"{back.to} again. If you are replacing a secret there, add --no-revert."
        )


def unchanged_push(found: PushChecked) -> Pushed:
    """Return the result of a push that has made no version, because nothing differed."""
    absent = dict.fromkeys(found.unreachable, "it is not reachable")
    return Pushed(found.version - 1, [*found.changes], absent, unchanged=True)


def _in_force(pushed: Pushed) -> str:
    return f"Version {pushed.version} is in force on {', '.join(pushed.installed)}"


def _require_root() -> None:
    if os.geteuid() != 0:
        raise Permission(
            "only root may push, since a push chooses what the other nodes run as root",
            hint="run the command with sudo",
        )


def _require_key(config: Config) -> None:
    require_key(directory_of(config))


def _left_out(config: Config) -> Iterator[str]:
    """Name the files of the services that a push does not copy, each with the reason."""
    for path in files_of(config):
        if not is_inside(config, path):
            yield f"{path} (outside the configuration directories)"
    yield from (f"{path} (too large, or compiled)" for path in not_portable(config))


def _show_changes(sender: str, checked: PushChecked, *, is_brief: bool) -> None:
    """Print each distinct list of changes once, below the nodes to which it applies."""
    nodes: dict[tuple[str, ...], list[str]] = {}
    for name, changes in checked.changes.items():
        if name == sender and not changes:
            line(f"{name}: has these files already, and reloads them")
            continue
        shown = summary(changes) if is_brief else changes
        if changes and not shown:
            shown = ["only the validation of files: changes"]
        nodes.setdefault(tuple(shown), []).append(name)
    for lines, names in nodes.items():
        line(f"{', '.join(names)}:{'' if lines else ' no file changes'}")
        for change in lines:
            line(f"  {change}")


def note_lacking(config: Config) -> None:
    for sentence in machine_faults.sentences(config, trio.run(machine_faults.find, config)):
        note(f"Correct this before the start: {sentence}.")
    for sentence in _lacking(config):
        note(sentence)


def _require_usable_env_files(config: Config) -> None:
    """Raise InvalidConfiguration, so that a reload does not stop a service that could not start."""
    for service in config.services if config.cluster.may_lead else ():
        try:
            with_env_file(service)
        except UnusableFile as error:
            raise InvalidConfiguration(str(error)) from None


def _require_no_mistakes(config: Config) -> list[str]:
    """Raise InvalidConfiguration for a mistake in a Compose project. Return what they lack here."""
    found = [kind_of(each).obstacles(config) for each in config.services if config.cluster.may_lead]
    if mistakes := [each for of_service, _ in found for each in of_service]:
        raise InvalidConfiguration(".\n".join(mistakes))
    return [f"{each}." for _, lacks in found for each in lacks]


def _require_no_machine_faults(setup: Setup, config: Config) -> None:
    """Raise InvalidConfiguration. Only a running daemon knows the other members' networks."""
    misplaced = []
    if placement.own_attachments(config):
        with suppress(NefiaError):
            status = setup.call(GetStatus(), timeout=STATUS_SECONDS)
            misplaced = placement.uncured(config, status.find(VirtualIpOnOtherLink))
    machine_faults.require_none(config, *misplaced)


def _require_reloadable(setup: Setup, config: Config) -> None:
    """Raise Conflict if a running daemon would refuse the file because of what the cluster has."""
    if config.path is None or not tunnel_names(config.services):
        return
    try:
        setup.call(ReloadCheck(os.path.realpath(config.path)), timeout=STATUS_SECONDS)
    except NefiaError as error:
        if isinstance(error, Conflict):  # Otherwise no daemon runs, or an older one.
            raise


def _require_equal_files(checked: PushChecked) -> None:
    if paths := checked.unequal_files:
        cure = (
            "on the server with the right version, name it or its directory in the service's "
            "files:, and push there. If the program writes it, name its directory in data or "
            "shared_data instead, and if it is meant to differ, in accept_local_data"
        )
        if images := [each for each in paths if each.startswith(IMAGE)]:
            paths = images
            cure = (
                "if a server has built it, copy it from there with docker save and docker load; "
                "otherwise pull it on each server"
            )
        raise Conflict(
            f"the servers have different versions of {printable(listed(paths))}, and a push does "
            "not copy that, so a failover would use another version",
            hint=f"{cure}. To push something else meanwhile, add --force",
        )


def _lacking(config: Config) -> Iterator[str]:
    """Name missing programs, files and interfaces. They may appear later, so they are no errors."""
    if not config.cluster.may_lead:
        return
    for service in config.services:
        if (directory := service.directory_for("run")) and not os.path.isdir(directory):
            yield f"{directory}, the directory of {service.name}, does not exist on this machine."
    if missing := lacking(config):
        yield (
            f"The services need programs that this machine does not have: {', '.join(missing)}. "
            "Install them before this node becomes the leader."
        )
    if missing := missing_hook_files(config):
        yield (
            f"A tunnel's hooks read files that this machine does not have: {', '.join(missing)}. "
            "Copy them from another node before this node becomes the leader."
        )
    yield from (f"This service cannot work here. {each}." for each in problems(config.services))
    if absent := "; ".join(missing_interfaces(config.services)):
        yield (f"This machine lacks interfaces for the services now: {absent}. See ip address.")
