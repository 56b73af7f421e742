"""The options that `nefia setup` has for a hub, and the questions for those that were left out."""

import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import click
from attrs import asdict, define

from nefia.api.hub.dns import MAX_ADDRESSES, parse_ip
from nefia.base.errors import InvalidArgument
from nefia.base.text import format_address, ip_of, parse_address, quoted
from nefia.cli.hub import tunnel_init
from nefia.cli.hub.new_tunnel import DEFAULT_ADDRESSES
from nefia.cli.hub.setup import free_places
from nefia.cli.hub.tunnel.options import parse_routes
from nefia.cli.hub.tunnel_init import FIRST_NAME, FIRST_PORT
from nefia.cli.output import note
from nefia.cli.setup import network
from nefia.cli.setup.questions import RAFT_PORT, Answers, flag
from nefia.config.tunnel.client_routes import is_within
lazy from nefia.hub import wg_easy
lazy from nefia.hub.dns import dnsmasq, port

_TUNNEL_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.-]{0,14}")


@define(kw_only=True)
class HubAnswers(Answers):
    """The command's options for a hub. Each method asks for what one step needs, and checks it."""

    network: str | None
    tunnel: str | None
    port: int | None
    name: str | None
    route: tuple[str, ...] | None
    dns: tuple[str, ...] | None
    dns_upstream: str | None
    no_nat: bool
    acme: bool
    acme_directory: str | None
    acme_email: str | None
    acme_ca: Path | None
    cert: Path | None
    key: Path | None
    source: Path | None
    env: Path | None
    variables: tuple[str, ...]
    admin: str | None

    @classmethod
    def extending(cls, answers: Answers, values: Mapping[str, Any]) -> HubAnswers:
        return cls(**asdict(answers, recurse=False), **values)

    def why_missing(self, name: str) -> str:
        return f"{flag(name)} is missing. For a cluster without a VPN, give --no-vpn."

    def tunnel_options(self) -> list[str]:
        """Return the arguments for `nefia tunnel init`."""
        name = _tunnel_name(self.tunnel)
        if self.port:
            _require_free_port(self.port)
        question = "The virtual IP, a free address in the same network"
        virtual_ip = self.get("virtual_ip", question, network.parse_virtual_ip)
        words = [name, f"--virtual-ip={virtual_ip}"]
        words += [*self._passed("network"), *self.wg_easy_options()]
        if network.is_floating(virtual_ip):
            words.append(f"--interface={network.uplink_for(virtual_ip)}")
        if self.no_nat:
            words.append("--no-nat")
        elif not self.source:  # An import has NAT if wg-easy had.
            words.append("--nat")
        if self.source:
            words += [f"--from={self.source}", *self._passed("port")]
            if endpoint := wg_easy.read(self.source, self.env, self.variables).endpoint:
                host, dialled = parse_address(endpoint)
                self._name(host)
                if self.port not in (None, dialled):
                    note(
                        f"warning: wg-easy's clients keep dialling the port {dialled}, so your "
                        f"router has to forward it to {self.port}."
                    )
            return words  # The clients go on dialling what their files say.
        port = self.port or _tunnel_port()
        words += [f"--port={port}", f"--endpoint={format_address(self._name(), port)}"]
        routes = self.routes(str(virtual_ip.ip))
        if not self.network and (address := free_places.hub_address_outside(routes)):
            words.append(f"--network={address}")
        return words

    def wg_easy_options(self) -> list[str]:
        return [*self._passed("env"), *[f"--var={each}" for each in self.variables]]

    def routes(self, *virtual_ips: str) -> tuple[str, ...]:
        if self.route is None:
            own = (str(each.network) for each in network.own_addresses())
            proposed = next((it for it in own for ip in virtual_ips if is_within(ip, [it])), None)
            question = "The networks that devices reach, or all, or none"
            self.route = self.get("route", question, parse_routes, proposed)
        return self.route

    def settle_upstreams(self, *, is_new: bool) -> None:
        """Leave the addresses in `dns_upstream`, with commas. Only a new hub is offered DNS."""
        names_servers = any(map(ip_of, self.dns or ()))
        if self.dns_upstream is None and (names_servers or not (is_new and self.may_ask)):
            return
        question = "The name servers that the hub asks for its devices, or none"
        parse = _parse_first_upstreams if is_new else _parse_upstreams
        self.dns_upstream = self.get("dns_upstream", question, parse, "none")
        if self.dns_upstream and names_servers:
            raise click.UsageError("With --dns-upstream, --dns takes only search domains.")

    def portal_arguments(self) -> list[str]:
        url = f"https://{format_address(self._name(), 443).removesuffix(':443')}"
        if not (self.acme or self.cert or self.key):
            if not self.may_ask:
                hint = "give --acme, or --cert and --key"
                raise InvalidArgument("the portal needs a certificate", hint=hint)
            ca = self.acme_directory or "Let's Encrypt"
            question = f"Get the portal's certificate from {ca}, and accept its terms?"
            self.acme = click.confirm(question, default=True, err=True)
            if not self.acme:
                self.cert = self.get("cert", "Your certificate's file, with its chain", _parse_file)
                self.key = self.get("key", "The file of its private key", _parse_file)
        passed = self._passed("acme_directory", "acme_email", "acme_ca", "cert", "key")
        if self.acme:
            return [url, "--acme", *passed]
        return [url, *passed]

    def _name(self, proposed: str | None = None) -> str:
        if not self.may_ask:
            self.name = self.name or proposed
        question = "The public name, such as vpn.example.com"
        self.name = self.get("name", question, _parse_host, proposed)
        return self.name

    def _passed(self, *names: str) -> list[str]:
        """Return `--name=value` for each of these options that has a value."""
        return [f"{flag(name)}={value}" for name in names if (value := getattr(self, name))]


def _tunnel_name(given: str | None) -> str:
    if given is not None:
        if not _TUNNEL_NAME.fullmatch(given):
            why = "write at most 15 letters, digits and _.-, and begin with a letter or a digit"
            raise click.BadParameter(why, param_hint="--tunnel")
        if given in ("all", "default"):
            raise click.BadParameter("Linux allows no such interface", param_hint="--tunnel")
        if given == "portal":
            raise click.BadParameter("the portal's service has that name", param_hint="--tunnel")
        if not free_places.is_free_name(given, tunnel_init.DIRECTORY):
            why = f"this machine has an interface {given}, or a file {given}.conf; choose another"
            raise click.BadParameter(why, param_hint="--tunnel")
        return given
    name = free_places.free_tunnel_name(tunnel_init.DIRECTORY)
    if name != FIRST_NAME:
        note(f"This machine has a {FIRST_NAME} of its own, so the hub's tunnel will be {name}.")
    return name


def _require_free_port(port: int) -> None:
    if port == RAFT_PORT:
        why = f"the machines need UDP port {port} between them; choose another"
        raise click.BadParameter(why, param_hint="--port")
    if not free_places.is_free_port(port):
        why = f"UDP port {port} is in use on this machine; free it, or choose another"
        raise click.BadParameter(why, param_hint="--port")


def _tunnel_port() -> int:
    port = free_places.free_udp_port(FIRST_PORT)
    if port != FIRST_PORT:
        note(f"UDP port {FIRST_PORT} is in use on this machine, so the hub will have {port}.")
    return port


def _parse_host(text: str) -> str:
    try:
        return parse_address(format_address(text.lower().rstrip("."), FIRST_PORT))[0]
    except ValueError:
        raise ValueError(f"{quoted(text)} is no host name; leave out https:// and a port") from None


def _parse_upstreams(text: str) -> str:
    words = [] if text.lower() == "none" else text.replace(",", " ").split()
    if len(words) > MAX_ADDRESSES:
        raise ValueError(f"give at most {MAX_ADDRESSES} addresses")
    try:
        return ",".join(map(parse_ip, words))
    except InvalidArgument as error:
        raise ValueError(error.message) from None


def _parse_first_upstreams(text: str) -> str:
    """Nothing is written yet, so this is the time to find out that dnsmasq could not run."""
    upstreams = _parse_upstreams(text)
    address = DEFAULT_ADDRESSES[0].partition("/")[0]
    if upstreams and (why := dnsmasq.why_not_installed() or port.why_taken(address)):
        raise ValueError(f"the hub cannot answer DNS here: {why}")
    return upstreams


def _parse_file(text: str) -> Path:
    if not (path := Path(text).expanduser()).is_file():
        raise ValueError(f"there is no file {path}")
    return path
