"""The steps of `nefia tunnel test`. Each measures first, and asks the rules only to explain."""

import shlex
from collections.abc import Iterator
from contextlib import suppress
from ipaddress import ip_address, ip_network

from nefia.api.cluster import GetMembers, GetStatus
from nefia.api.hub import probes as api
from nefia.api.hub.dns import DnsShow
from nefia.api.hub.tunnels import Peer
from nefia.api.remarks import Coded
from nefia.api.remarks.dns import UpstreamOffline
from nefia.base.errors import NefiaError, NotFound, ServiceFailed
from nefia.base.text import format_address, ip_of
from nefia.cli.framework import Setup, with_retries
from nefia.cli.hub.probe import client, packets
from nefia.cli.hub.probe.report import (
    FAILED,
    NOT_TESTED,
    OK,
    Report,
    Step,
    Target,
    sentence,
)
from nefia.cli.processes import server_of
from nefia.client.admin_client import connect
from nefia.config.tunnel.client_file import MIN_IPV6_MTU, ClientFile
from nefia.config.tunnel.client_routes import endpoint_host, is_private, is_within
from nefia.hub.dns import messages
from nefia.hub.peers.dns_names import is_in_domain
from nefia.hub.peers.lost_keys import is_lost_key, is_placeholder

USUAL_MTU = 1420
SMALLER_MTUS = (1380, 1340, 1280, 1200, 1000, 576)
"""The sizes that are tried after a full-sized packet was lost."""
USUAL_PORT = 443
ABOUT_HUB_DNS = (
    "That is the hub. nefia tunnel dns show says whether its name server runs, and whether the "
    "upstreams answer. If so, let the leader's firewall admit port 53 from the tunnel."
)
NO_INTERNET = "answers. Its upstreams resolve no names of the internet, and never have."
TEST_OFFICE_NAME = "To test them too, give the name of a server in the office, as HOST:PORT."
MAX_NAME_SERVERS = 3
"""A resolver asks no more (resolv.conf(5))."""
EXAMPLE_NAME = "example.com"
AFTER_FAILURE = "An earlier step has failed."
SEE_WAY_BACK = (
    "Check that the leader reaches it, that the leader's firewall lets the tunnel through, and "
    "that the answer finds its way back, by NAT or by a route."
)


def run_test(setup: Setup, service: str, device: str, target: Target | None) -> Report:
    """Raises NefiaError if the daemon cannot be asked, or does not know the tunnel or device."""
    from nefia.tls import tunnel_keys  # The import is slow.

    with connect(str(setup.socket_path())) as connection:
        daemon_pid = server_of(connection)
    try:
        client.require_namespaces(daemon_pid)
    except client.CannotTest as error:
        return Report.not_tested(service, device, str(error))
    private_key = tunnel_keys.new_private_key()
    request = api.ProbeAdmit(tunnel_keys.public_key_of(private_key), device, service)
    try:
        probe = with_retries(lambda: setup.call(request), setup.timeout)
    except ServiceFailed as error:
        down = Step("hub", FAILED, sentence(error.message), "Run nefia why.")
        return Report.of(service, device, [down], AFTER_FAILURE, _leader_warnings(setup))
    except NotFound as error:
        if device and target is None:
            error.hint = f"{error.hint}; to test a host by its name, give it as HOST:PORT"
        raise
    service = probe.hub.service
    steps: list[Step] = []
    why_no_more = AFTER_FAILURE
    try:
        for step in _Path(setup, probe, private_key, target).steps():
            steps.append(step)  # noqa: PERF402  The steps before an error count.
    except client.CannotTest as error:
        why_no_more = str(error)
    finally:
        ended = _end(setup, api.ProbeEnd(request.public_key, service))
    has_failed = any(each.result == FAILED for each in steps)
    if has_failed and probe.addresses and not ended.was_admitted:
        why = "The hub has moved or restarted during the test, or the device has lost access."
        return Report.not_tested(service, device, f"{why} Run the test again.")
    warnings = (*ended.warnings, *_leader_warnings(setup))
    return Report.of(service, device, steps, why_no_more, warnings)


def _end(setup: Setup, request: api.ProbeEnd) -> api.ProbeEnded:
    """Without an answer, the probe expires by itself."""
    try:
        return setup.call(request)
    except NefiaError:
        return api.ProbeEnded(was_admitted=False)


def _leader_warnings(setup: Setup) -> list[str]:
    return [each.message for each in _leader_remarks(setup) if each.level == "warning"]


def _leader_remarks(setup: Setup) -> list[Coded]:
    with suppress(NefiaError):
        details = [each.detail for each in setup.call(GetMembers()).services if each.detail]
        return [it for each in details for it in each.remarks]
    return []


class _Path:
    """One client's way through the hub."""

    def __init__(
        self, setup: Setup, probe: api.Probe, private_key: str, target: Target | None
    ) -> None:
        self._setup = setup
        self._probe = probe
        self._private_key = private_key
        self._target = target
        self._file = ClientFile.of(probe.hub)
        if device := probe.device:
            self._file = ClientFile.of(probe.hub, device.client, group=device.group)
        self._versions = sorted({_version(each) for each in probe.addresses})
        self._routes = [each for each in self._file.routes if _version(each) in self._versions]
        self._mtu = self._file.mtu or probe.hub.mtu or USUAL_MTU
        if 6 in self._versions:
            self._mtu = max(self._mtu, MIN_IPV6_MTU)
        literal = target and ip_of(target.host)
        self._address = str(literal) if literal else ""
        """The address of the target, once it is known."""
        self._reached: list[str] = []
        """The addresses that have answered."""

    def steps(self) -> Iterator[Step]:
        """Raises CannotTest."""
        probe = self._probe
        yield Step("hub", OK, f"{probe.hub.service} runs on {probe.node_id}.")
        yield (device := self._device())
        yield self._router()
        if device.result == FAILED:
            return
        if not probe.addresses:
            raise client.CannotTest("The tunnel's network has no free address for the test.")
        if not probe.hub.public_key:
            raise client.CannotTest("The hub has no private key.")
        settings = client.Settings(
            private_key=self._private_key,
            hub_key=probe.hub.public_key,
            endpoint=probe.endpoint,
            addresses=probe.addresses,
            routes=self._routes,
            mtu=self._mtu,
        )
        with client.running_client(settings) as link:
            yield (handshake := self._handshake(link))
            if handshake.result == FAILED:
                return
            if probe.reaches_nothing and probe.device is None and self._target is None:
                raise client.CannotTest(
                    "The access rules allow nothing without a group, so name a DEVICE."
                )
            yield self._dns()
            yield self._connect()
            yield self._full_size()

    def _device(self) -> Step:
        device = self._probe.device
        if device is None:
            return Step("device", NOT_TESTED, "Without a DEVICE, the tunnel's defaults apply.")
        if device.state != "active":
            state = device.state.replace("_", " ")
            return Step("device", FAILED, f"{device.name} is {state}.", _how_to_admit(device))
        if is_placeholder(device.public_key):
            cause = "was reported lost" if is_lost_key(device.public_key) else "has changed hands"
            return Step(
                "device",
                FAILED,
                f"{device.name} {cause}, and its key is revoked.",
                f"Its user must open the link for a new file. To make one, run: "
                f"{self._command('reissue', device.name)}",
            )
        group = f"in the group {device.group}" if device.group else "without a group"
        detail = f"{device.name} is admitted, {group}."
        if endpoints := device.alternates_between:
            return Step(
                "device",
                OK,
                f"{detail} But it alternates between {' and '.join(endpoints)}. Several devices "
                "probably use its file, so each loses packets.",
                "Give each device a peer of its own, with nefia tunnel invite or nefia tunnel add.",
            )
        if not device.outdated:
            return Step("device", OK, detail)
        show = self._command("show", device.name)
        return Step(
            "device",
            OK,
            f"{detail} Its file has an outdated {' and '.join(device.outdated)}.",
            f"The test uses the current settings. To see them, run: {show}",
        )

    def _router(self) -> Step:
        outer = self._probe.hub.endpoint or self._probe.endpoint
        return Step(
            "router", NOT_TESTED, f"Only a device outside can show that {outer} leads here."
        )

    def _handshake(self, link: client.Client) -> Step:
        probe = self._probe
        if link.await_handshake():
            detail = f"The hub answers at {probe.endpoint}."
            with suppress(NefiaError):
                if self._setup.call(GetStatus()).node_id == probe.node_id:
                    detail += (
                        " This is the leader. To test its firewall too, run this on a standby."
                    )
            return Step("handshake", OK, detail)
        why = f": {link.relay.error.strerror}" if link.relay.error else ""
        return Step(
            "handshake",
            FAILED,
            f"The hub does not answer at {probe.endpoint}{why}.",
            f"On {probe.node_id}, check that the firewall admits this UDP port, and that ip "
            "address and wg show list the address and the port.",
        )

    def _dns(self) -> Step:
        servers = self._file.tunnelled_name_servers()[:MAX_NAME_SERVERS]
        if not servers:
            has_others = any(map(ip_of, self._file.dns))
            why = "are outside the file's routes" if has_others else "are not set in the file"
            return Step("dns", NOT_TESTED, f"The name servers {why}.")
        results = [self._ask(each) for each in servers]
        failures = [each for each in results if each.result == FAILED]
        return Step(
            "dns",
            FAILED if len(failures) == len(results) else OK,
            " ".join(each.detail for each in results),
            failures[0].remedy if failures else "",
        )

    def _ask(self, server: str) -> Step:
        needs_address = self._target is not None and not ip_of(self._target.host)
        name = self._target.host if self._target and needs_address else self._any_name()
        subject = f"The name server {server}"
        try:
            found = self._resolve(server, name)
        except OSError as error:
            change = self._change("dns", "--dns", "SERVER")
            remedy = f"{SEE_WAY_BACK} If the address is wrong, run: {change}"
            if isinstance(error, ConnectionRefusedError):
                remedy = f"Check that a name server listens there. {remedy}"
            if server in self._probe.hub_addresses:
                if _answers_by_itself(server):
                    if self._is_excused(name):
                        return Step("dns", OK, f"{subject} {NO_INTERNET}", TEST_OFFICE_NAME)
                    detail = f"{subject} answers, but its upstream is silent about {name}."
                    return Step("dns", FAILED, detail, "See nefia tunnel dns show.")
                remedy = f"{ABOUT_HUB_DNS} If the address is wrong, run: {change}"
            return self._unanswered("dns", subject, server, "53/udp", error, remedy)
        self._reached.append(server)
        if found.error:
            return self._answered_with_error(server, name, found.error)
        if not found.addresses:
            detail = f"{subject} answers that {name} has no address."
            if needs_address:
                return Step("dns", FAILED, detail, "Check the name, or give the IP address.")
            return Step("dns", OK, detail)
        if needs_address and not self._address:
            routed = (each for each in found.addresses if is_within(each, self._routes))
            self._address = next(routed, found.addresses[0])
        return Step("dns", OK, f"{subject} resolves {name} to {found.addresses[0]}.")

    def _answered_with_error(self, server: str, name: str, error: str) -> Step:
        subject = f"The name server {server}"
        detail = f"{subject} answers {error} for {name}."
        if server not in self._probe.hub_addresses:
            remedy = (
                "Check that it accepts queries from the hub and from the tunnel's network, and "
                "that it reaches its own upstream servers. If it is meant to have no internet, "
                "give a name that it knows, as HOST:PORT."
            )
            return Step("dns", FAILED, detail, remedy)
        if self._is_excused(name):
            return Step("dns", OK, f"{subject} {NO_INTERNET}", TEST_OFFICE_NAME)
        return Step("dns", FAILED, detail, ABOUT_HUB_DNS)

    def _is_excused(self, name: str) -> bool:
        """Tell whether nobody has asked for this name, and its upstreams never had the internet."""
        if self._target and self._target.host == name:
            return False
        service = self._probe.hub.service
        try:
            dns = self._setup.call(DnsShow(service)).dns
        except NefiaError:
            return False
        if dns is None or any(is_in_domain(name, domain) for domain in dns.forwards):
            return False
        notices = (each.read(UpstreamOffline) for each in _leader_remarks(self._setup))
        offline = {each.address for each in notices if each and each.service == service}
        return offline.issuperset(dns.upstreams)

    def _resolve(self, server: str, name: str) -> messages.Resolved:
        """As a resolver does, try a name without a dot in the search domains first."""
        domains = [each for each in self._file.dns if not ip_of(each) and each[0] != "~"]
        searched = [] if "." in name else [f"{name}.{each}" for each in domains]
        found = messages.Resolved(messages.NO_SUCH_NAME, ())
        for candidate in (*searched, name):
            for version in self._versions:
                found = packets.resolve(server, candidate, version)
                if found.addresses:
                    return found
        return found

    def _any_name(self) -> str:
        """Prefer a name of the hub's own, which devices ask for anyway."""
        hub = self._probe.hub
        names = (each for each in (hub.portal_host, endpoint_host(hub)) if each)
        usable = (it for it in names if it.isascii() and not ip_of(it) and not is_private(it))
        return next(usable, EXAMPLE_NAME)

    def _connect(self) -> Step:
        if self._target is None:
            return Step("connect", NOT_TESTED, "Give a HOST:PORT that devices use.")
        address = self._address
        if not address:
            return Step("connect", NOT_TESTED, f"{self._target.host} has no known IP address.")
        if ip_address(address).is_loopback or ip_address(address).is_unspecified:
            detail = f"{address} is a loopback address, whose packets never leave the device."
            return Step("connect", FAILED, detail, "Give the server's address in your network.")
        if not is_within(address, self._routes):
            detail = f"The file has no route to {address}."
            return Step("connect", FAILED, detail, self._how_to_route(address))
        port = self._target.port or USUAL_PORT
        subject = format_address(address, port)
        try:
            packets.connect(address, port)
        except OSError as error:
            return self._not_connected(subject, port, error)
        self._reached.insert(0, address)
        return Step("connect", OK, f"{subject} accepts a connection.")

    def _not_connected(self, subject: str, port: int, error: OSError) -> Step:
        assert self._target is not None
        ping_error = _ping_error(self._address)
        if ping_error is None:
            self._reached.insert(0, self._address)
        if isinstance(error, ConnectionRefusedError):
            # A firewall that rejects the connection mostly rejects the ping too.
            is_by_host = ping_error is None or isinstance(ping_error, TimeoutError)
            if is_by_host and self._target.port is None:
                return Step(
                    "connect", OK, f"{self._address} answers, though port {port} is closed."
                )
            remedy = "Check that a server listens there, and that no firewall rejects the tunnel."
        elif ping_error is None:
            remedy = "It answers ping, so check the port, and the firewalls of the leader and host."
        else:
            remedy = SEE_WAY_BACK
        return self._unanswered("connect", subject, self._address, f"{port}/tcp", error, remedy)

    def _unanswered(
        self, step: str, subject: str, address: str, ports: str, error: OSError, remedy: str
    ) -> Step:
        verdict = self._verdict(address, ports)
        if verdict.is_member_port:
            return Step(step, FAILED, f"{subject} is a port of the cluster itself.", verdict.remedy)
        if not verdict.allowed:
            return Step(step, FAILED, f"{subject} is closed by the access rules.", verdict.remedy)
        if isinstance(error, TimeoutError):
            return Step(step, FAILED, f"{subject} does not answer.", remedy)
        return Step(step, FAILED, f"{subject} cannot be reached: {error.strerror}.", remedy)

    def _verdict(self, address: str, ports: str) -> api.RuleVerdict:
        device = self._probe.device
        group = (device and device.group) or ""
        try:
            return self._setup.call(api.AccessCheck(address, ports, group, self._probe.hub.service))
        except NefiaError:
            return api.RuleVerdict(allowed=True, remedy="")

    def _full_size(self) -> Step:
        """The farthest host that answers ping shows the most of the path."""
        of_hub = [each for each in self._probe.hub_addresses if _version(each) in self._versions]
        for address in dict.fromkeys((*self._reached, *of_hub[:1])):
            if not self._verdict(address, "icmp").allowed or _ping_error(address):
                continue
            if _ping_error(address, self._mtu) is None:
                detail = f"Packets of {self._mtu} bytes go to {address} and back."
                if address in of_hub:
                    detail += " That is the hub itself, so nothing behind it was tested."
                return Step("mtu", OK, detail)
            detail = f"Small packets go to {address} and back, but not those of {self._mtu} bytes."
            return Step("mtu", FAILED, detail, self._mtu_remedy(address))
        return Step("mtu", NOT_TESTED, "It needs ping, and no host has answered one.")

    def _mtu_remedy(self, address: str) -> str:
        remedy = "Correct the MTU on the way, and let ICMP and fragments through."
        for size in (each for each in SMALLER_MTUS if each < self._mtu):
            if _ping_error(address, size, attempts=1) is None:
                command = self._command("defaults", "--mtu", str(size))
                return f"{remedy} Or run this, and renew the files: {command}"
        return remedy

    def _how_to_route(self, address: str) -> str:
        device = self._probe.device
        defaults = self._probe.hub.defaults
        present = device.client.routes if device else None
        if present is None:
            present = defaults.client.routes
        # The option replaces the list, so the command repeats the present routes.
        routes = ",".join([*(present or ()), str(ip_network(address))])
        change = self._change("routes", "--route", routes)
        return f"Add a route to it or to its network, and renew the files. For example: {change}"

    def _change(self, setting: str, *option: str) -> str:
        """Return the command that changes the device's own setting, or else the default."""
        device = self._probe.device
        if device and getattr(device.client, setting) is not None:
            return self._command("set", device.name, *option)
        return self._command("defaults", *option)

    def _command(self, *words: str) -> str:
        return shlex.join(("nefia", "tunnel", *words, "--service", self._probe.hub.service))


def _ping_error(
    address: str, size: int = packets.SMALL_PACKET_BYTES, attempts: int = packets.PING_ATTEMPTS
) -> OSError | None:
    try:
        packets.ping(address, size, attempts)
    except OSError as error:
        return error
    return None


def _how_to_admit(device: Peer) -> str:
    if device.state == "left_out":
        return "Run nefia cluster status on the leader for the cause."
    if device.state == "expired":
        remedy = f"To renew it, run nefia tunnel set {device.name} --expires DURATION."
    else:
        remedy = f"To admit it, run nefia tunnel enable {device.name}."
    if device.person:
        return (
            f"First see whether its owner has access: nefia person show {device.person}. {remedy}"
        )
    return remedy


def _version(address: str) -> int:
    return 6 if ":" in address else 4


def _answers_by_itself(hub: str) -> bool:
    """The hub never forwards a question about its own address."""
    address = ip_address(hub)
    try:
        packets.resolve(hub, address.reverse_pointer, address.version)
    except OSError:
        return False
    return True
