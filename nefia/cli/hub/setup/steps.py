"""The steps of `nefia setup` for a hub. Each is one of nefia's commands, and runs unless done."""

import os
import sys
from contextlib import ExitStack, redirect_stdout
from pathlib import Path

from attrs import Factory, define

from nefia.api.hub.access import AccessApply, AccessShow, described
from nefia.api.hub.dns import DnsShow
from nefia.base.errors import Conflict
from nefia.cli import alerts
from nefia.cli.feature_parts import Invitations
from nefia.cli.framework import Setup
from nefia.cli.hub.setup.questions import HubAnswers
from nefia.cli.hub.setup.summary import show_summary
from nefia.cli.hub.tunnel.requests import describe_hub, send
from nefia.cli.output import note
from nefia.cli.setup.commands import invoke, run
from nefia.cli.setup.present import BY_PUSH, is_member, require_same
from nefia.config import Config
from nefia.config.schema.portal import PortalConfig
from nefia.config.schema.services import WireguardConfig
from nefia.config.tunnel.client_routes import EVERYTHING, is_within
from nefia.config.tunnel.wg_quick import read_tunnel_file
from nefia.hub.access import first_rules

LOG_RETENTION = "30d"


@define
class Hub:
    """The `Purpose` of a cluster that runs a WireGuard tunnel and its portal."""

    name = "the hub"

    _setup: Setup
    _answers: HubAnswers
    _planned: dict[str, list[str]] = Factory(dict)
    """The commands that write the missing services, each with its arguments."""

    def is_begun(self, config: Config) -> bool:
        return bool(_service(config, WireguardConfig) or _service(config, PortalConfig))

    def require_fit(self, old: Config) -> None:
        _require_fit(old, self._answers)

    def plan_services(self, old: Config | None) -> bool:
        tunnel = _service(old, WireguardConfig)
        if not tunnel:
            self._planned["tunnel init"] = self._answers.tunnel_options()
        self._answers.settle_upstreams(is_new=not tunnel)
        if not _service(old, PortalConfig):
            self._planned["portal init"] = self._answers.portal_arguments()
        return bool(self._planned)

    def write_services(self, path: Path, undo: ExitStack) -> None:
        for command, words in self._planned.items():
            made = run(self._setup, command, *words)
            for file in [made["file"]] if "file" in made else made["files"]:
                undo.callback(os.unlink, file)

    def set_up_state(self, config: Config, *, is_new: bool) -> None:
        tunnel = _service(config, WireguardConfig)
        assert tunnel is not None
        if is_new:  # On any other hub, somebody may have decided against the log.
            run(self._setup, "tunnel log keep", LOG_RETENTION)
            note(f"The hub logs who connects, for {LOG_RETENTION}. nefia tunnel log off ends that.")
        _set_up_devices(self._setup, tunnel, self._answers)
        if self._answers.dns_upstream:
            _set_up_dns(self._setup, tunnel, self._answers)

    def show_summary(self, config: Config, invitations: Invitations) -> None:
        tunnel = _service(config, WireguardConfig)
        portal = _service(config, PortalConfig)
        assert tunnel is not None
        assert portal is not None
        is_ip_address = is_within(portal.host, EVERYTHING)
        passkey = [] if is_ip_address else ["--passkey"]  # A passkey needs a domain.
        admin = self._answers.admin or ""
        link = run(self._setup, "portal login", "--valid=1h", *passkey, "--", admin)
        show_summary(self._setup, config, tunnel, portal, invitations, link["url"])

    def offer_more(self) -> None:
        alerts.offer(self._setup, may_ask=self._answers.may_ask)


def _require_fit(old: Config, answers: HubAnswers) -> None:
    """Raise Conflict if what was asked for would have to replace something."""
    tunnel = _service(old, WireguardConfig)
    portal = _service(old, PortalConfig)
    if is_member(old) and not (tunnel and portal):
        raise Conflict(
            "this machine belongs to a cluster already",
            hint="add a hub with nefia tunnel init, nefia portal init and nefia config push",
        )
    if tunnel:
        require_same("--tunnel", answers.tunnel, tunnel.name)
    if tunnel and answers.port:
        require_same("--port", str(answers.port), str(read_tunnel_file(tunnel.config).listen_port))
    if tunnel and answers.virtual_ip:
        require_same("--virtual-ip", answers.virtual_ip.partition("/")[0], *tunnel.sources)
    if tunnel and answers.network:
        own = read_tunnel_file(tunnel.config).addresses
        spellings = dict.fromkeys(str(it) for each in own for it in (each.network, each))
        for given in answers.network.lower().replace(",", " ").split():
            require_same("--network", given, *spellings)
    if tunnel and answers.no_nat and tunnel.nat:
        hint = f"leave the option out, or run nefia tunnel gateway {tunnel.name} --no-nat first"
        raise Conflict("--no-nat is given, but this machine is set up with NAT", hint=hint)
    if portal:
        require_same("--name", answers.name and answers.name.lower().rstrip("."), portal.host)
        if (answers.acme and not portal.acme) or (answers.cert and portal.acme):
            raise Conflict("the portal gets its certificate in another way", hint=BY_PUSH)
        if portal.acme:
            require_same("--acme-directory", answers.acme_directory, portal.acme.directory)


def _service[S](config: Config | None, kind: type[S]) -> S | None:
    services = config.services if config else ()
    return next((each for each in services if isinstance(each, kind)), None)


def _set_up_devices(setup: Setup, tunnel: WireguardConfig, answers: HubAnswers) -> None:
    """Set the defaults that the tunnel lacks, and import wg-easy's clients."""
    defaults = describe_hub(setup, tunnel.name).defaults
    service = f"--service={tunnel.name}"
    has = defaults.client
    is_settled = answers.source or has.routes is not None
    routes = answers.route if is_settled else answers.routes(*tunnel.sources)
    for flag, given, present in (("--route", routes, has.routes), ("--dns", answers.dns, has.dns)):
        if given is not None and present is None:
            run(setup, "tunnel defaults", service, f"{flag}={','.join(given)}")
        elif given not in (None, present):
            note(f"warning: {flag} is set already, and stays. nefia tunnel defaults changes it.")
    if not is_settled:
        _restrict(setup, tunnel)
    if answers.source:
        options = [service, *answers.wg_easy_options()]
        if not answers.may_ask:
            options.append("--yes")
        with redirect_stdout(sys.stderr):
            failed = invoke(setup, ["tunnel", "import", *options, "--", str(answers.source)])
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


def _set_up_dns(setup: Setup, tunnel: WireguardConfig, answers: HubAnswers) -> None:
    """No device depends on the upstream yet, so one that does not answer only gets a warning."""
    present = setup.call(DnsShow(tunnel.name)).dns
    if present is None:
        options = [f"--service={tunnel.name}", f"--upstream={answers.dns_upstream}", "--force"]
        if not answers.may_ask:
            options.append("--allow=")
        with redirect_stdout(sys.stderr):
            invoke(setup, ["tunnel", "dns", "on", *options])
    elif ",".join(present.upstreams) != answers.dns_upstream:
        note("warning: --dns-upstream is set already, and stays. nefia tunnel dns on changes it.")
