"""`nefia config`: check nefia.yaml, and push its services to all members."""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Iterator
from typing import TYPE_CHECKING

import click

from nefia.api.cluster import GetStatus, ServiceList
from nefia.api.pushes import ConfigCheck, ConfigPush, PushChecked
from nefia.base.errors import (
    Conflict,
    InvalidArgument,
    NefiaError,
    OutcomeUnknown,
    Permission,
    ServiceFailed,
    TLSFailed,
)
from nefia.cli.framework import Group, Setup, pass_setup
from nefia.cli.output import line, note, show

if TYPE_CHECKING:
    from nefia.config import Config

PUSH_SECONDS = 120.0
"""The time limit for the daemon's answer. It exceeds the limits of all steps of a push."""
CALM_SECONDS, WATCH_SECONDS, POLL_SECONDS = 2.0, 15.0, 0.1
"""After a push, the services are watched until all have run for 2 s, or for 15 s if some start
slowly."""


@click.group(cls=Group)
def config() -> None:
    """Check the configuration file, or push its services to all members."""


@config.command()
@click.argument("file", required=False, type=click.Path())
@pass_setup
def check(setup: Setup, file: str | None) -> None:
    """Validate nefia.yaml, or FILE, as the daemon does when it starts."""
    from nefia.config.kinds import advice

    if file is not None:
        setup.config = file
    config = setup.load()
    notes = [*_lacking(config), *advice(config)]
    show({"file": config.path, "notes": notes}, f"{config.path} is correct.")
    for sentence in notes:
        note(sentence)


@config.command()
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
@click.option("--dry-run", is_flag=True, help="Check and show the changes, but make none.")
@pass_setup
def push(setup: Setup, yes: bool, dry_run: bool) -> None:
    """Give all members this node's services, and the files that they name.

    Every reachable member checks them first. The changes apply without a failover, and a member
    that is down catches up when it returns. It needs root, mTLS and the operator key.
    """
    from nefia.config.push.bundle import KIND, SALT_BYTES, check_audience, digest_of, pack
    from nefia.config.service_files import directory_of
    from nefia.state.cluster.statements import encode_statement
    from nefia.tls.operator_key import sign

    config, salt = _load_for_push(setup), os.urandom(SALT_BYTES)
    digest = digest_of(pack(config, salt))
    status = setup.call(GetStatus())
    cluster_id, versions = status.cluster_id or "", status.config_version
    if versions and versions.node != versions.cluster:
        note(f"warning: this node lacks version {versions.cluster}, which this push may undo.")

    def signed(audience: str, version: int) -> str:
        return encode_statement(sign(directory_of(config), audience, KIND, version, digest))

    try:
        check = ConfigCheck(signed(check_audience(cluster_id), 1), salt.hex())
        checked = setup.answer(check, timeout=PUSH_SECONDS)
    except OutcomeUnknown:
        raise OutcomeUnknown(
            "the daemon did not finish the check", changed=False, hint="run the command again"
        ) from None
    except KeyboardInterrupt:
        note("\nInterrupted. Nothing was changed.")
        raise
    _show_changes(config, checked.result)
    if dry_run:
        note("This was a dry run, so nothing was changed.")
        show(checked)
        return
    if not yes:
        _confirm()
    try:
        request = ConfigPush(signed(cluster_id, checked.result.version), salt.hex())
        answer = setup.answer(request, timeout=PUSH_SECONDS)
    except OutcomeUnknown as error:
        error.hint = (
            "this node's daemon tries to finish the push for ten minutes, also after a restart; "
            "config_version in nefia cluster status -o json shows the result"
        )
        raise
    except KeyboardInterrupt:
        note("\nInterrupted. The daemon goes on with the push if it has received it.")
        raise
    pushed = answer.result
    line(f"Version {pushed.version} is in force on {', '.join(pushed.installed) or 'no node'}.")
    for name, reason in pushed.behind.items():
        note(f"{name} starts no service until it has caught up: {reason}")
    _watch_services(setup)
    show(answer)


def _watch_services(setup: Setup) -> None:
    """Wait until the leader's services have run for a moment. Raises ServiceFailed if one fails."""
    began = calm_since = time.monotonic()
    while (now := time.monotonic()) < calm_since + CALM_SECONDS:
        try:
            listed = setup.call(ServiceList())
        except NefiaError as error:
            note(f"The services were not watched: {error.message}.")
            return
        unsettled = [s for s in listed.services if s.wanted and s.state != "running"]
        if failed := [f"{s.name}: {s.error}" for s in unsettled if s.failures]:
            raise ServiceFailed(
                f"on the leader {listed.node_id}, a service fails: {'; '.join(failed)}",
                changed=True,
                hint="later services may wait for it, and on_failure may move all services to "
                "another node; fix or remove it, and push again",
            )
        if unsettled and now > began + WATCH_SECONDS:
            names = ", ".join(each.name for each in unsettled)
            note(f"Not running yet: {names}. See nefia service list.")
            return
        calm_since = now if unsettled else calm_since
        time.sleep(POLL_SECONDS)


def _load_for_push(setup: Setup) -> Config:
    from nefia.config.service_files import directory_of
    from nefia.tls.operator_key import require_key

    if os.geteuid() != 0:
        raise Permission(
            "only root may push, since a push chooses what the other nodes run as root",
            hint="run the command with sudo",
        )
    config = setup.load_cluster()
    if not config.cluster.tls_enabled:
        raise TLSFailed(
            "a push needs TLS, which is not enabled on this node",
            hint="enable TLS as docs/certificates.md describes, or edit and reload each node",
        )
    require_key(directory_of(config))
    return config


def _show_changes(config: Config, checked: PushChecked) -> None:
    """Print each distinct list of changes once, below the nodes to which it applies."""
    from nefia.config.service_files import files_of, is_inside

    nodes: dict[tuple[str, ...], list[str]] = {}
    for name, changes in checked.changes.items():
        if name == config.node_id and not changes:
            line(f"{name}: has these files already, and reloads them")
            continue
        nodes.setdefault(tuple(changes), []).append(name)
    for lines, names in nodes.items():
        line(f"{', '.join(names)}:{'' if lines else ' no file changes'}")
        for change in lines:
            line(f"  {change}")
    if outside := [str(path) for path in files_of(config) if not is_inside(config, path)]:
        note(f"Not copied, being outside the configuration directories: {', '.join(outside)}.")
    if absent := ", ".join(checked.unreachable):
        note(f"Not checked, being unreachable: {absent}.")


def _confirm() -> None:
    if not sys.stdin.isatty():
        raise InvalidArgument(
            "the push needs confirmation, but stdin is not a terminal",
            hint="add --yes to push anyway",
        )
    if not click.confirm("Push these changes?", err=True):
        raise Conflict("the push was not confirmed")


def note_lacking(config: Config) -> None:
    for sentence in _lacking(config):
        note(sentence)


def _lacking(config: Config) -> Iterator[str]:
    """Name missing programs, files and interfaces. They may appear later, so they are no errors."""
    from nefia.config.validation.programs import lacking, missing_hook_files
    from nefia.services.virtual_ip.interfaces import missing_interfaces

    if not config.cluster.may_lead:
        return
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
    if absent := "; ".join(missing_interfaces(config.services)):
        yield (f"This machine lacks interfaces for the services now: {absent}. See ip address.")
