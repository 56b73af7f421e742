"""`nefia config`: check nefia.yaml, push its services to all members, and roll a push back.

A push sends a *bundle*: the `services:` of nefia.yaml with the files that they name. The command
signs the bundle's digest with the operator key twice. With the first signature, the members only
check the bundle and report what would change. The second, after the operator's confirmation, lets
them install it. A rollback pushes a kept bundle again, as a new version.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING

import click
from msgspec import to_builtins

from nefia.admin.client import Answer
from nefia.api.cluster import GetStatus, ServiceList
from nefia.api.pushes import ConfigCheck, ConfigPush, PushChecked, Pushed, ReloadCheck
from nefia.api.services import BEFORE_START_RUNS, ServiceStatus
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
    ServiceFailed,
    TLSFailed,
)
from nefia.base.text import listed, printable
from nefia.cli import config_history
from nefia.cli.confirmation import confirm
from nefia.cli.framework import Group, Setup, pass_setup
from nefia.cli.old_daemon import checks_before_upgrade, notes_before_upgrade, require_upgradable
from nefia.cli.options import yes_option
from nefia.cli.output import line, note, show
from nefia.cli.provider_preview import show_left_behind

if TYPE_CHECKING:
    from nefia.config import Config
    from nefia.config.push.bundle import Bundle, Origin

PUSH_SECONDS = 150.0
"""The time limit for the daemon's answer. It exceeds the limits of all steps of a push."""
CALM_SECONDS = 2.0
"""After a push, the services are watched until all of them have run for this long."""
PROBATION_SECONDS = 10.0
"""A restarted service that `fails_late` is watched until this long after its start, since a program
runs before it has loaded its code."""
RECOVERY_SECONDS = 120.0
"""The push fails if a container still crashes so long after its project's start."""
WATCH_SECONDS = 15.0
"""After this long, the command no longer waits for services that start slowly. It always awaits a
`before_start`, and the start of a service that `fails_late`."""
POLL_SECONDS = 0.1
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
    from nefia.cli.hub.undone_peers import notes_on_undone_peers
    from nefia.cli.reload_order import require_standbys_first
    from nefia.config.files.reading import collect
    from nefia.config.kinds import advice
    from nefia.config.queue_worker import describe_stops, planned_stop_seconds
    from nefia.config.validation import check_scripts, cluster

    if file is not None:
        setup.config = file
    require_upgradable(setup)
    config = setup.load(*checks_before_upgrade(setup))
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
    notes += notes_on_undone_peers(setup, config)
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


@config.command()
@yes_option
@_dry_run
@click.option(
    "--force",
    is_flag=True,
    help="Push even if nothing differs, this node lacks the newest version or fails "
    "`config check` for a fact of its machine, or a file has become too large to be copied.",
)
@pass_setup
def push(setup: Setup, yes: bool, dry_run: bool, force: bool) -> None:
    """Give all members this node's services, and the files that they name.

    Every reachable member checks them first. The changes apply without a failover, and a member
    that is down catches up when it returns. It needs root, mTLS and the operator key.
    """
    config = config_to_push(setup)
    # The other servers check the files that change there, but this one has them already.
    if (lacks := _require_no_mistakes(config)) and not force:
        hint = "to push something else meanwhile, add --force"
        raise InvalidConfiguration(" ".join(lacks).removesuffix("."), hint=hint)
    if not force:
        _require_no_machine_faults(setup, config)
    signed = push_of(setup, config, force=force)
    checked = signed.check()
    if not force:
        _require_equal_files(checked.result)
    if left_out := ", ".join(_left_out(config)):
        note(f"Not copied: {left_out}. To copy a file, name it in its service's files:.")
    if signed.is_wanted(checked, yes=yes, dry_run=dry_run):
        pushed = signed.commit(checked.result.version, f", without {left_out}" if left_out else "")
        show(pushed.json | {"changed": True})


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


def push_of(setup: Setup, config: Config, *, force: bool = False) -> SignedPush:
    """Prepare a push of this node's files as they are now."""
    from nefia.config.push.bundle import pack

    return SignedPush(setup, config, setup.call(GetStatus()), partial(pack, config), force=force)


@config.command()
@click.argument("version", required=False)
@yes_option
@_dry_run
@click.option(
    "--force",
    is_flag=True,
    help="Go on although files that may be data stay as they are, or deleted peers or tokens "
    "come back. With --yes, also accept a version that is not verified.",
)
@pass_setup
def rollback(setup: Setup, version: str | None, yes: bool, dry_run: bool, force: bool) -> None:
    """Push a kept VERSION again, as a new version. The default is the one before the newest.

    `nefia config history` lists the versions. The alert channels stay as they are. It needs root
    and the operator key.
    """
    from nefia.config.push.bundle import repack
    from nefia.config.push.history import History
    from nefia.config.push.replaced_keys import with_present_keys
    from nefia.config.push.rollback import for_rollback, require_nothing_revoked

    _require_root()
    config = config_history.load_leniently(setup)
    _require_key(config)
    status = setup.call(GetStatus())
    assert config.path is not None
    history = History(config.path, status.cluster_id or "")
    name = _previous(status) if version is None else version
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
    if why := history.why_unverified(kept):
        # Even a check is signed, and runs the version's validators as root.
        _review(config, name, bundle, why)
        _accept_unverified(name, yes=yes, force=force)
    pack = partial(repack, bundle)
    signed = SignedPush(setup, config, status, pack, rollback_of=name, force=force)
    checked = signed.check()
    if version is None and checked.result.unchanged and bundle != with_keys:
        raise Conflict(
            "the newest version has changed only the alert channels, which a rollback keeps",
            hint="name a version that nefia config history lists, or use nefia alerts remove",
        )
    if signed.is_wanted(checked, yes=yes, dry_run=dry_run):
        pushed = signed.commit(checked.result.version, f", with the files of version {name}")
        show(pushed.json | {"changed": True})


def _previous(status: Status) -> str:
    if status.config_version is None:
        raise NotFound(
            "there is no push to roll back on this node",
            hint="run the command on a server; nefia config history lists what it has kept",
        )
    return str(status.config_version.cluster - 1)


def _review(config: Config, name: str, bundle: Bundle, why: str) -> None:
    """Show what is about to be signed, as this process and not the daemon has worked it out."""
    from nefia.config.push.changes import describe
    from nefia.config.push.plan import PushPlan

    plan = PushPlan.of(config, bundle)
    changes = describe(PushPlan.present(config, plan), plan)
    line(f"Version {name} is not verified: {why}. Its differences from this node's files:")
    for change in changes or ["none"]:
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
    and no files, and packs the same bytes itself.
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
    ) -> None:
        from nefia.config.push.bundle import SALT_BYTES, Origin, digest_of

        self._setup = setup
        self._config = config
        self._status = status
        self._force = force
        salt = os.urandom(SALT_BYTES)
        user = os.environ.get("SUDO_USER") or "root"
        user = printable(user[:MAX_USER_CHARACTERS])
        self._bundle = pack(salt, Origin(user, status.node_id, rollback_of))
        self._digest = digest_of(self._bundle)
        self._source = salt.hex(), user, rollback_of, force

    def _signed(self, audience: str, version: int) -> str:
        from nefia.config.push.bundle import KIND
        from nefia.config.service_files import directory_of
        from nefia.state.cluster.statements import encode_statement
        from nefia.tls.operator_key import sign

        directory = directory_of(self._config)
        return encode_statement(sign(directory, audience, KIND, version, self._digest))

    def check(self) -> Answer[PushChecked]:
        """Have the members check the bundle, and show what it would change."""
        checked = self.check_quietly()
        if not checked.result.unchanged:
            _show_changes(self._status.node_id, checked.result)
            show_left_behind(self._setup, self._config, self._bundle)
        if absent := ", ".join(checked.result.unreachable):
            note(f"Not checked on these unreachable members: {absent}.")
        return checked

    def check_quietly(self) -> Answer[PushChecked]:
        from nefia.config.push.bundle import check_audience

        versions = self._status.config_version
        audience = check_audience(self._status.cluster_id or "")
        statement = self._signed(audience, 1 + (versions.cluster if versions else 0))
        try:
            return self._setup.answer(ConfigCheck(statement, *self._source), timeout=PUSH_SECONDS)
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

    def is_wanted(self, checked: Answer[PushChecked], *, yes: bool, dry_run: bool) -> bool:
        """Return whether to go on, and otherwise show the command's result. Raises if refused."""
        found = checked.result
        if found.unchanged and not self._force:
            same = unchanged_push(found)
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
        """Install the bundle, and watch whether the services still run."""
        pushed_at = time.monotonic()
        answer = self.install(version, remark)
        services = config_history.load_leniently(self._setup).services  # A rollback brings others.
        _watch_services(self._setup, [each.name for each in services if each.fails_late], pushed_at)
        return answer

    def install(self, version: int, remark: str) -> Answer[Pushed]:
        statement = self._signed(self._status.cluster_id or "", version)
        try:
            answer = self._setup.answer(ConfigPush(statement, *self._source), timeout=PUSH_SECONDS)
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
        if not pushed.installed:
            raise ServiceFailed(
                f"version {version} is committed, but no node has installed it",
                changed=True,
                hint="fix the causes above, or run nefia config rollback",
            )
        return answer


def unchanged_push(found: PushChecked) -> Pushed:
    """Return the result of a push that has made no version, because nothing differed."""
    absent = dict.fromkeys(found.unreachable, "it is not reachable")
    return Pushed(found.version - 1, [*found.changes], absent, unchanged=True)


def _in_force(pushed: Pushed) -> str:
    return f"Version {pushed.version} is in force on {', '.join(pushed.installed)}"


def _watch_services(setup: Setup, fail_late: Iterable[str], pushed_at: float) -> None:
    """Wait until the leader's services have run for a moment. Raises ServiceFailed if one fails."""
    began = time.monotonic()
    until = began + CALM_SECONDS
    awaited = ""
    on_probation = set(fail_late)
    restarted: set[str] = set()
    while (now := time.monotonic()) < until:
        try:
            listed = setup.call(ServiceList())
        except NefiaError as error:
            note(f"Could not check whether the services run after the push: {error.message}.")
            return
        unsettled = [s for s in listed.services if s.wanted and s.state != "running"]
        _require_none_failing(listed.node_id, unsettled)
        if preparing := [s for s in unsettled if s.waits_for == BEFORE_START_RUNS]:
            if preparing[0].name != awaited:
                awaited = preparing[0].name
                note(f"Waiting for before_start of {awaited}. Ctrl-C does not stop it.")
            began = now  # The push must report a migration that fails late.
        for each in (s for s in listed.services if s.wanted and s.name in on_probation):
            began_at = now - each.since_ms / 1000
            if each.state == "running" and began_at > pushed_at:
                until = max(until, began_at + PROBATION_SECONDS)
                on_probation.remove(each.name)  # A worker may start again after each batch.
                restarted.add(each.name)
            elif each.state in ("stopping", "starting") and not each.awaits_jobs:
                began = now  # Its own timeouts end that.
        if _is_recovering([s for s in listed.services if s.name in restarted]):
            until = max(until, now + CALM_SECONDS)
            began = now
        if unsettled and now > began + WATCH_SECONDS:
            _note_waits(unsettled)
            return
        if unsettled:
            until = max(until, now + CALM_SECONDS)
        time.sleep(POLL_SECONDS)


def _is_recovering(restarted: list[ServiceStatus]) -> bool:
    """Tell whether a container may yet recover from a crash. Raises ServiceFailed."""
    for each in (s for s in restarted if s.state == "running" and s.waits_for):
        if each.since_ms > 1000 * RECOVERY_SECONDS:
            raise ServiceFailed(
                f"{each.name} does not run steadily: {each.waits_for}",
                changed=True,
                hint=f"read nefia service logs {each.name}. Then fix it and push again, or run "
                "nefia config rollback",
            )
        return True
    return False


def _require_none_failing(leader: str, unsettled: list[ServiceStatus]) -> None:
    if failing := [each for each in unsettled if each.failures and not each.awaits_jobs]:
        errors = "; ".join(f"{each.name}: {each.error}" for each in failing)
        raise ServiceFailed(
            f"on the leader {leader}, a service fails: {errors}",
            changed=True,
            hint=f"read nefia service logs {failing[0].name}. Then fix it and push again, or "
            "run nefia config rollback. Unless it is the portal, later services may wait for "
            "it, and on_failure may move all services to another node",
        )


def _note_waits(unsettled: list[ServiceStatus]) -> None:
    """A worker that awaits jobs may have been changed or removed."""
    if workers := ", ".join(each.name for each in unsettled if each.awaits_jobs):
        note(f"The change of {workers} takes effect when the running jobs have ended.")
    if others := ", ".join(_with_its_wait(each) for each in unsettled if not each.awaits_jobs):
        note(f"Not running yet: {others}. See nefia service list.")


def _with_its_wait(service: ServiceStatus) -> str:
    return f"{service.name} ({service.waits_for})" if service.waits_for else service.name


def _require_root() -> None:
    if os.geteuid() != 0:
        raise Permission(
            "only root may push, since a push chooses what the other nodes run as root",
            hint="run the command with sudo",
        )


def _require_key(config: Config) -> None:
    from nefia.config.service_files import directory_of
    from nefia.tls.operator_key import require_key

    require_key(directory_of(config))


def _left_out(config: Config) -> Iterator[str]:
    """Name the files of the services that a push does not copy, each with the reason."""
    from nefia.config.push.draft import not_portable
    from nefia.config.service_files import files_of, is_inside

    for path in files_of(config):
        if not is_inside(config, path):
            yield f"{path} (outside the configuration directories)"
    yield from (f"{path} (too large, or compiled)" for path in not_portable(config))


def _show_changes(sender: str, checked: PushChecked) -> None:
    """Print each distinct list of changes once, below the nodes to which it applies."""
    nodes: dict[tuple[str, ...], list[str]] = {}
    for name, changes in checked.changes.items():
        if name == sender and not changes:
            line(f"{name}: has these files already, and reloads them")
            continue
        nodes.setdefault(tuple(changes), []).append(name)
    for lines, names in nodes.items():
        line(f"{', '.join(names)}:{'' if lines else ' no file changes'}")
        for change in lines:
            line(f"  {change}")


def note_lacking(config: Config) -> None:
    import trio

    from nefia.services import machine_faults

    for sentence in machine_faults.sentences(config, trio.run(machine_faults.find, config)):
        note(f"Correct this before the start: {sentence}.")
    for sentence in _lacking(config):
        note(sentence)


def _require_usable_env_files(config: Config) -> None:
    """Raise InvalidConfiguration, so that a reload does not stop a service that could not start."""
    from nefia.base.secret_files import UnusableFile
    from nefia.config.environment import with_env_file

    for service in config.services if config.cluster.may_lead else ():
        try:
            with_env_file(service)
        except UnusableFile as error:
            raise InvalidConfiguration(str(error)) from None


def _require_no_mistakes(config: Config) -> list[str]:
    """Raise InvalidConfiguration for a mistake in a Compose project. Return what they lack here."""
    from nefia.config.kinds import kind_of

    found = [kind_of(each).obstacles(config) for each in config.services if config.cluster.may_lead]
    if mistakes := [each for of_service, _ in found for each in of_service]:
        raise InvalidConfiguration(".\n".join(mistakes))
    return [f"{each}." for _, lacks in found for each in lacks]


def _require_no_machine_faults(setup: Setup, config: Config) -> None:
    """Raise InvalidConfiguration. Only a running daemon knows the other members' networks."""
    from nefia.api.remarks.node import VirtualIpOnOtherLink
    from nefia.services import machine_faults
    from nefia.services.virtual_ip import placement

    misplaced = []
    if placement.own_attachments(config):
        with suppress(NefiaError):
            status = setup.call(GetStatus(), timeout=STATUS_SECONDS)
            misplaced = placement.uncured(config, status.find(VirtualIpOnOtherLink))
    machine_faults.require_none(config, *misplaced)


def _require_reloadable(setup: Setup, config: Config) -> None:
    """Raise Conflict if a running daemon would refuse the file because of what the cluster has."""
    from nefia.config.tunnel.references import tunnel_names

    if config.path is None or not tunnel_names(config.services):
        return
    try:
        setup.call(ReloadCheck(os.path.realpath(config.path)), timeout=STATUS_SECONDS)
    except NefiaError as error:
        if isinstance(error, Conflict):  # Otherwise no daemon runs, or an older one.
            raise


def _require_equal_files(checked: PushChecked) -> None:
    from nefia.config.push.uncopied import IMAGE

    if paths := checked.unequal_files:
        cure = "name it in the service's files:, or copy it yourself"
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
    from nefia.config.kinds import problems
    from nefia.config.validation.programs import lacking, missing_hook_files
    from nefia.services.virtual_ip.interfaces import missing_interfaces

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
