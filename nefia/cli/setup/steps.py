"""The steps of `nefia setup`. Each is one of nefia's own commands, and runs unless it is done."""

from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any, NamedTuple

import click

from nefia.api.cluster import GetMembers
from nefia.api.status import Status
from nefia.base.errors import Conflict, InvalidConfiguration, NefiaError
from nefia.base.text import parse_address
from nefia.cli import units
from nefia.cli.cluster.join import make_directory
from nefia.cli.feature_parts import Purpose, command_parts
from nefia.cli.framework import Setup
from nefia.cli.output import note
from nefia.cli.setup.commands import run
from nefia.cli.setup.plain import PlainCluster
from nefia.cli.setup.present import is_member, require_same
from nefia.cli.setup.questions import Answers
from nefia.cli.turns import turn_in
from nefia.config import Config
from nefia.config.parsing.reader import yaml_text
from nefia.config.parsing.writer import has_only_comments, with_cluster
from nefia.config.validation.programs import lacking
from nefia.diagnosis.why import services_down
from nefia.tls.keystore import replace_file, write_file

USUAL_NODES = ("node-1", "node-2", "node-3")


class VpnOptions(NamedTuple):
    """What the command line says about a VPN."""

    is_wanted: bool | None
    """None if no option says so."""
    values: Mapping[str, Any]
    """The values of the options that the hub has added."""


def set_up(setup: Setup, answers: Answers, vpn: VpnOptions) -> None:
    path = units.require_units(setup)
    make_directory(path.parent)
    with turn_in(path.parent):
        is_blank = not path.exists() or has_only_comments(path.read_bytes())
        old = None if is_blank else setup.load()
        purpose = _choose_purpose(setup, old, answers, vpn)
        if old:
            purpose.require_fit(old)
            _require_same_node(old, answers)
        _configure(setup, path, old, answers, purpose)
        config = setup.load()
        try:
            _bring_up(setup, config, answers, purpose)
        except NefiaError as error:
            error.changed = True
            error.message = f"the set-up is partly done: {error.message}"
            again = "nefia setup with the same options then continues from here"
            error.hint = f"{error.hint or 'correct that'}; {again}"
            raise
    purpose.offer_more()  # It may take a turn of its own.


def _choose_purpose(setup: Setup, old: Config | None, answers: Answers, vpn: VpnOptions) -> Purpose:
    """A machine that is set up keeps its purpose. On a new one, options or a question decide."""
    plain = PlainCluster(setup, answers)
    hub = next((part.setup_purpose(setup, answers, vpn.values) for part in command_parts()), None)
    if hub is None:
        return plain
    if old and hub.is_begun(old):
        if vpn.is_wanted is False:
            hint = "leave the option out"
            raise Conflict("--no-vpn is given, but this machine is set up with a VPN", hint=hint)
        return hub
    if vpn.is_wanted is not None:
        return hub if vpn.is_wanted else plain
    if old and plain.is_begun(old):
        return plain
    if not answers.may_ask:
        return hub
    return hub if click.confirm("Is the cluster to run a WireGuard VPN?", err=True) else plain


def _require_same_node(old: Config, answers: Answers) -> None:
    if old.cluster.enabled:
        require_same("--id", answers.node_id, old.node_id)
        require_same("--address", answers.address, parse_address(old.cluster.advertise_addr)[0])


def _configure(
    setup: Setup, path: Path, old: Config | None, answers: Answers, purpose: Purpose
) -> None:
    """Write what is missing. After an error all is as before, so another answer can be tried."""
    section = None if old and old.cluster.enabled else answers.cluster_section()
    has_services = purpose.plan_services(old)
    if not (section or has_services):
        return
    if answers.may_ask:
        question = f"Write {path}, and start {purpose.name}?"
        click.confirm(question, default=True, abort=True, err=True)
    with ExitStack() as undo:
        if not path.exists():
            write_file(path, b"", 0o600)
            undo.callback(path.unlink)
        before = path.read_bytes()
        undo.callback(replace_file, path, before)
        if section:
            replace_file(path, with_cluster(yaml_text(before), section).encode())
        purpose.write_services(path, undo)
        if missing := lacking(setup.load()):
            hint = "install that, and run nefia setup again"
            if "wg" in missing:
                hint += "; wg is in the package wireguard-tools"
            raise InvalidConfiguration(f"this machine lacks {', '.join(missing)}", hint=hint)
        undo.pop_all()
    note(f"Wrote {path}.")


def _bring_up(setup: Setup, config: Config, answers: Answers, purpose: Purpose) -> None:
    is_new = not is_member(config)
    if is_new:
        run(setup, "cluster init", "--tls")
        note("Created the cluster and its CA.")
    units.start(setup, _obstacles)
    note("nefia runs.")
    purpose.set_up_state(config, is_new=is_new)
    members = {each.id for each in setup.call(GetMembers()).members}
    further = further_nodes(members, answers.invite)
    invitations = {each: run(setup, "cluster invite", each) for each in further}
    purpose.show_summary(config, invitations)


def _obstacles(status: Status) -> list[str]:
    return services_down(status) if status.leader_id else ["no leader is known"]


def further_nodes(members: set[str], asked: Sequence[str] | None) -> list[str]:
    """Return the ids to invite: those that were asked for, or as many as make three members."""
    if asked is not None:
        return [each for each in dict.fromkeys(asked) if each not in members]
    free = [each for each in USUAL_NODES if each not in members]
    return free[len(members - {*USUAL_NODES}) :]
