"""The steps of `nefia setup`. Each is one of nefia's own commands, and runs unless it is done."""

import json
import os
import sys
from collections.abc import Sequence
from contextlib import ExitStack, redirect_stderr, redirect_stdout
from copy import copy
from io import StringIO
from pathlib import Path
from typing import Any

import click

from nefia.api.cluster import GetMembers
from nefia.api.hub.access import AccessApply, AccessShow, described
from nefia.api.hub.dns import DnsShow
from nefia.api.status import Status
from nefia.base.errors import Conflict, InvalidConfiguration, NefiaError
from nefia.base.text import parse_address
from nefia.cli import alerts, units
from nefia.cli.cluster.join import cluster_of, make_directory
from nefia.cli.framework import Setup
from nefia.cli.hub.setup.questions import Answers
from nefia.cli.hub.setup.summary import show_summary
from nefia.cli.hub.tunnel.requests import describe_hub, send
from nefia.cli.output import note
from nefia.cli.root import root
from nefia.cli.turns import turn_in
from nefia.config import Config
from nefia.config.parsing.reader import yaml_text
from nefia.config.parsing.writer import has_only_comments, with_cluster
from nefia.config.schema.portal import PortalConfig
from nefia.config.schema.services import WireguardConfig
from nefia.config.tunnel.client_routes import EVERYTHING, is_within
from nefia.config.tunnel.wg_quick import read_tunnel_file
from nefia.config.validation.programs import lacking
from nefia.diagnosis.why import services_down
from nefia.hub.access import first_rules
from nefia.tls.keystore import replace_file, write_file

USUAL_NODES = ("node-1", "node-2", "node-3")
LOG_RETENTION = "30d"
BY_PUSH = "leave the option out; to change a hub, edit nefia.yaml and run nefia config push"


def set_up(setup: Setup, answers: Answers) -> None:
    path = units.require_units(setup)
    make_directory(path.parent)
    with turn_in(path.parent):
        is_blank = not path.exists() or has_only_comments(path.read_bytes())
        old = None if is_blank else setup.load()
        if old:
            _require_fit(old, answers)
        _configure(setup, path, old, answers)
        config = setup.load()
        try:
            _bring_up(setup, config, answers)
        except NefiaError as error:
            error.changed = True
            error.message = f"the set-up is partly done: {error.message}"
            again = "nefia setup with the same options then continues from here"
            error.hint = f"{error.hint or 'correct that'}; {again}"
            raise
    alerts.offer(setup, may_ask=answers.may_ask)  # It takes a turn of its own.


def _require_fit(old: Config, answers: Answers) -> None:
    """Raise Conflict if what was asked for would have to replace something."""
    tunnel = _service(old, WireguardConfig)
    portal = _service(old, PortalConfig)
    if _is_member(old) and not (tunnel and portal):
        raise Conflict(
            "this machine belongs to a cluster already",
            hint="add a hub with nefia tunnel init, nefia portal init and nefia config push",
        )
    if old.cluster.enabled:
        _require_same("--id", answers.node_id, old.node_id)
        _require_same("--address", answers.address, parse_address(old.cluster.advertise_addr)[0])
    if tunnel:
        _require_same("--tunnel", answers.tunnel, tunnel.name)
    if tunnel and answers.port:
        _require_same("--port", str(answers.port), str(read_tunnel_file(tunnel.config).listen_port))
    if tunnel and answers.virtual_ip:
        _require_same("--virtual-ip", answers.virtual_ip.partition("/")[0], *tunnel.sources)
    if tunnel and answers.network:
        own = read_tunnel_file(tunnel.config).addresses
        spellings = dict.fromkeys(str(it) for each in own for it in (each.network, each))
        for given in answers.network.lower().replace(",", " ").split():
            _require_same("--network", given, *spellings)
    if tunnel and answers.no_nat and tunnel.nat:
        hint = f"leave the option out, or run nefia tunnel gateway {tunnel.name} --no-nat first"
        raise Conflict("--no-nat is given, but this machine is set up with NAT", hint=hint)
    if portal:
        _require_same("--name", answers.name and answers.name.lower().rstrip("."), portal.host)
        if (answers.acme and not portal.acme) or (answers.cert and portal.acme):
            raise Conflict("the portal gets its certificate in another way", hint=BY_PUSH)
        if portal.acme:
            _require_same("--acme-directory", answers.acme_directory, portal.acme.directory)


def _configure(setup: Setup, path: Path, old: Config | None, answers: Answers) -> None:
    """Write what is missing. After an error all is as before, so another answer can be tried."""
    tunnel = _service(old, WireguardConfig)
    portal = _service(old, PortalConfig)
    section = None if old and old.cluster.enabled else answers.cluster_section()
    steps = {} if tunnel else {"tunnel init": answers.tunnel_options()}
    answers.settle_upstreams(is_new=not tunnel)
    if not portal:
        steps["portal init"] = answers.portal_arguments()
    if not (section or steps):
        return
    if answers.may_ask:
        click.confirm(f"Write {path}, and start the hub?", default=True, abort=True, err=True)
    with ExitStack() as undo:
        if not path.exists():
            write_file(path, b"", 0o600)
            undo.callback(path.unlink)
        before = path.read_bytes()
        undo.callback(replace_file, path, before)
        if section:
            replace_file(path, with_cluster(yaml_text(before), section).encode())
        for command, words in steps.items():
            made = _run(setup, command, *words)
            for file in [made["file"]] if "file" in made else made["files"]:
                undo.callback(os.unlink, file)
        if missing := ", ".join(lacking(setup.load())):
            hint = "install that, and run nefia setup again; wg is in the package wireguard-tools"
            raise InvalidConfiguration(f"this machine lacks {missing}", hint=hint)
        undo.pop_all()
    note(f"Wrote {path}.")


def _bring_up(setup: Setup, config: Config, answers: Answers) -> None:
    tunnel = _service(config, WireguardConfig)
    portal = _service(config, PortalConfig)
    assert tunnel is not None
    assert portal is not None
    is_new = not _is_member(config)
    if is_new:
        _run(setup, "cluster init", "--tls")
        note("Created the cluster and its CA.")
    units.start(setup, _obstacles)
    note("nefia runs.")
    if is_new:  # On any other hub, somebody may have decided against the log.
        _run(setup, "tunnel log keep", LOG_RETENTION)
        note(f"The hub logs who connects, for {LOG_RETENTION}. nefia tunnel log off ends that.")
    _set_up_devices(setup, tunnel, answers)
    if answers.dns_upstream:
        _set_up_dns(setup, tunnel, answers)
    members = {each.id for each in setup.call(GetMembers()).members}
    further = further_nodes(members, answers.invite)
    invitations = {each: _run(setup, "cluster invite", each) for each in further}
    is_ip_address = is_within(portal.host, EVERYTHING)
    passkey = [] if is_ip_address else ["--passkey"]  # A passkey needs a domain.
    link = _run(setup, "portal login", "--valid=1h", *passkey, "--", answers.admin or "")
    show_summary(setup, config, tunnel, portal, invitations, link["url"])


def _is_member(config: Config) -> bool:
    """A machine that has joined has peers before it has data."""
    return bool(config.cluster.peers or cluster_of(config.data_dir))


def _service[S](config: Config | None, kind: type[S]) -> S | None:
    services = config.services if config else ()
    return next((each for each in services if isinstance(each, kind)), None)


def _require_same(flag: str, given: str | None, *present: str) -> None:
    if given and given not in present:
        has = ", ".join(present) or "none"
        raise Conflict(f"{flag} is {given}, but this machine is set up with {has}", hint=BY_PUSH)


def _obstacles(status: Status) -> list[str]:
    return services_down(status) if status.leader_id else ["no leader is known"]


def _set_up_devices(setup: Setup, tunnel: WireguardConfig, answers: Answers) -> None:
    """Set the defaults that the tunnel lacks, and import wg-easy's clients."""
    defaults = describe_hub(setup, tunnel.name).defaults
    service = f"--service={tunnel.name}"
    has = defaults.client
    is_settled = answers.source or has.routes is not None
    routes = answers.route if is_settled else answers.routes(*tunnel.sources)
    for flag, given, present in (("--route", routes, has.routes), ("--dns", answers.dns, has.dns)):
        if given is not None and present is None:
            _run(setup, "tunnel defaults", service, f"{flag}={','.join(given)}")
        elif given not in (None, present):
            note(f"warning: {flag} is set already, and stays. nefia tunnel defaults changes it.")
    if not is_settled:
        _restrict(setup, tunnel)
    if answers.source:
        options = [service, *answers.wg_easy_options()]
        if not answers.may_ask:
            options.append("--yes")
        with redirect_stdout(sys.stderr):
            failed = _invoke(setup, ["tunnel", "import", *options, "--", str(answers.source)])
        if failed:
            hint = "correct what is named above, or leave out --from to go on without them"
            raise Conflict("not all of wg-easy's clients were imported", hint=hint)


def _restrict(setup: Setup, tunnel: WireguardConfig) -> None:
    """Keep the devices of a new hub to the networks that were named for them."""
    if not setup.call(AccessShow(service=tunnel.name)).is_new_hub:
        return
    hub = describe_hub(setup, tunnel.name)
    client = hub.defaults.client
    rules = first_rules.rules_for(hub.networks, client.routes, client.dns)
    if policy := first_rules.first_policy(rules):
        send(setup, AccessApply(policy, tunnel.name))
        note(f"Devices may reach {described(rules)}. nefia tunnel access allow opens more.")


def _set_up_dns(setup: Setup, tunnel: WireguardConfig, answers: Answers) -> None:
    """No device depends on the upstream yet, so one that does not answer only gets a warning."""
    present = setup.call(DnsShow(tunnel.name)).dns
    if present is None:
        options = [f"--service={tunnel.name}", f"--upstream={answers.dns_upstream}", "--force"]
        if not answers.may_ask:
            options.append("--allow=")
        with redirect_stdout(sys.stderr):
            _invoke(setup, ["tunnel", "dns", "on", *options])
    elif ",".join(present.upstreams) != answers.dns_upstream:
        note("warning: --dns-upstream is set already, and stays. nefia tunnel dns on changes it.")


def further_nodes(members: set[str], asked: Sequence[str] | None) -> list[str]:
    """Return the ids to invite: those that were asked for, or as many as make three members."""
    if asked is not None:
        return [each for each in dict.fromkeys(asked) if each not in members]
    free = [each for each in USUAL_NODES if each not in members]
    return free[len(members - {*USUAL_NODES}) :]


def _run(setup: Setup, command: str, *words: str) -> Any:
    """Return a command's result. Its advice is dropped, since it names steps that follow here."""
    with redirect_stdout(StringIO()) as result, redirect_stderr(StringIO()):
        _invoke(setup, [*command.split(), "-o", "json", *words])
    return json.loads(result.getvalue())


def _invoke(setup: Setup, words: list[str]) -> object:
    with root.make_context("nefia", words, obj=copy(setup)) as context:
        return root.invoke(context)
