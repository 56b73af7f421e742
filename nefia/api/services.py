"""What an operator sees of the leader's services: their status, details and warnings."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from heapq import nsmallest
from typing import ClassVar, Self

from msgspec import UNSET, Struct, UnsetType
from msgspec.structs import replace

from nefia.api.fields import Public, always_sent
from nefia.api.remarks.remark import Coded, Notice, Remark, StatusWarning
from nefia.base.container import how_to_turn_on
from nefia.base.text import MAX_LISTED_KEYS


class Fencing(Struct):
    """One mechanism that ends a service after its lease."""

    by: str
    """Its name, such as `guard` or `nftables`."""
    state: str
    """`ok`, `missing`, or `too_slow` for the stop budget."""
    within_ms: int
    """The longest time from the lease's end until it has acted."""
    reason: str | None
    """Why it is not `ok`."""


class Traffic(Struct, kw_only=True):
    """What a hub has heard of a peer."""

    name: str
    """The peer's name."""
    public_key: str
    """Its public key, in base64."""
    endpoint: str | None = None
    """The address from which it was last heard."""
    latest_handshake: str | None = None
    """The time of its last handshake."""
    received_bytes: int = 0
    """The bytes from it since the hub started on this node."""
    sent_bytes: int = 0
    """The bytes to it since then."""


class StandbyCopy(Struct):
    """One standby's copy of a gateway's open connections, as the leader knows it."""

    node_id: str
    """The standby's id."""
    connections: int
    """How many connections it holds."""
    behind_ms: int | None
    """How long the oldest change that it lacks has waited, or 0. Null without a whole copy."""
    error: str | None
    """Why the leader cannot bring it up to date."""


class ServiceDetail(Struct, kw_only=True, omit_defaults=True, frozen=True):
    """What a running service reports. Each kind has only its own keys."""

    # The kinds share one type, so that a reader needs no list of them.
    fencing: tuple[Fencing, ...] = ()
    """The mechanisms that end it after the lease."""
    remarks: tuple[Coded, ...] = ()
    """Its warnings and notices."""
    warning: str = ""
    """Its warnings in one line."""
    note: str = ""
    """Its notices in one line."""
    failure: str = ""
    """Why the guard cannot keep it working."""
    error: str = ""
    """Why the guard cannot tell its details."""

    lease_in_kernel: bool | None = None
    """`address` and `wireguard`: whether nftables holds its lease."""
    addresses: tuple[str, ...] = ()
    """`address`: its virtual IPs, with their prefixes."""
    lifetime_s: int | None = None
    """`address`: how long the kernel keeps a virtual IP that is not renewed."""

    lacks_nat: bool = False
    """`wireguard`: the kernel cannot protect `source` from a masquerade rule."""
    peer_count: int | None = None
    """`wireguard`: the peers that the hub admits."""
    connected_count: int | None = None
    """`wireguard`: those with a handshake in the last 3 minutes."""
    peers: tuple[Traffic, ...] | None = None
    """`wireguard`: the 100 with the newest handshakes."""
    open_connections: int | None = None
    """`wireguard`: the connections through the gateway that the standbys should have."""
    copies: tuple[StandbyCopy, ...] | None = None
    """`wireguard`: each standby's copy of those, if they are replicated."""

    listen: str | UnsetType | None = UNSET
    """`reactor`: the address at which it accepts events."""
    connections: int | None = None
    """`reactor`: the connected beacons."""
    accepted: int | None = None
    """`reactor`: the events that have led to tasks. Its counts begin with the daemon's start."""
    repeated: int | None = None
    """`reactor`: the events that it had already."""
    unmatched: int | None = None
    """`reactor`: the events that match no rule."""
    refused: int | None = None
    """`reactor`: the events that it has refused."""
    performed: int | None = None
    """`reactor`: the actions that have succeeded."""
    failed: int | None = None
    """`reactor`: the attempts at actions that have failed."""

    url: str | None = None
    """`portal`: its URL."""
    certificate_expires_at: str | None = None
    """`portal`: when its certificate expires."""

    def with_remarks(self, *added: Remark) -> ServiceDetail:
        """Return a copy with more warnings and notices, which then are the node's too."""
        remarks = (*self.remarks, *(each.coded() for each in added))
        warning = "; ".join(each.message for each in remarks if each.level == "warning")
        note = "; ".join(each.message for each in remarks if each.level == "notice")
        return replace(self, remarks=remarks, warning=warning, note=note)


class ServiceStatus(Struct, kw_only=True, omit_defaults=True):
    """One service on one node."""

    name: str
    """Its name in nefia.yaml."""
    kind: str
    """Its kind in nefia.yaml."""
    state: str
    """`stopped`, `waiting`, `starting`, `running` or `stopping`."""
    wanted: bool = always_sent(True)
    """False after `nefia service stop`."""
    since_ms: int
    """How long it has been in this state."""
    term: int | None
    """The term in which it was last started here."""
    error: str | None
    """Why it has failed, or what it waits for."""
    failures: int
    """How many times in a row it has failed."""
    detail: ServiceDetail | None = None
    """What its kind reports while it runs."""
    stop_timeout_ms: int | None = None
    """How long its stop can hold up a switchover. Absent before 0.6.0."""
    awaits_jobs: bool = False
    """True for a worker that does not run only because a planned stop lets jobs finish."""


def stop_seconds(services: Iterable[ServiceStatus]) -> float:
    """Return how long the stops of these services, one after the other, can hold up a move."""
    return sum(each.stop_timeout_ms or 0 for each in services) / 1000


class Flows(Struct):
    """The replication of connection tracking, as of its last check."""

    interface: str | None
    """The interface that carries it."""
    group: str | None
    """Its multicast group."""
    own: int | None
    """The connections that this node tracks."""
    received: int | None
    """The connections that it holds for the leader."""
    error: str | None
    """Why a failover may lose connections."""


# Warnings about any kind.


class WeakFencing(StatusWarning, tag="weak_fencing"):
    """Nothing would end the services of a kind in time if the guard froze."""

    headline = "a service of kind {kind} is only weakly fenced"
    remedy = (
        "`nefia cluster status` on that node says why each mechanism is unavailable. Make one of "
        "them work, for example by running nefia with its shipped systemd unit."
    )
    subject_fields = ("kind",)
    kind: Public[str]
    """The kind of service."""
    mechanisms: list[Fencing]
    """Those that work without the guard. None of them is `ok`."""

    def __str__(self) -> str:
        why = "; ".join(f"{each.by}: {each.reason}" for each in self.mechanisms)
        return f"if nefia freezes here, a service of kind {self.kind} may run on two nodes ({why})"


class FencingFailed(StatusWarning, tag="fencing_failed"):
    """Services that should be gone may still run on this node."""

    remedy = (
        "Reboot that node now, unless the services have gone meanwhile: they may run on two nodes. "
        "Processes in state D point to a hung disk or mount."
    )
    lasts_seconds = 3.0  # After a guard's death, the next has confirmed by then that all is gone.
    services: Public[list[str]]
    cause: str

    def __str__(self) -> str:
        return (
            f"fencing has failed, and {', '.join(self.services)} may still run on this node: "
            f"{self.cause}; look for processes in state D, and reboot this node if they stay"
        )


# systemd units.


class UnitNotReloaded(StatusWarning, tag="unit_not_reloaded"):
    """A unit's `files` have changed, and its reload has failed."""

    remedy = "Read `journalctl -u UNIT` on that node, correct the unit's files, and reload nefia."
    subject_fields = ("unit",)
    unit: Public[str]

    says = (
        "{unit} may still use its old files, since its reload has failed; see journalctl -u "
        "{unit}, fix the files, and reload nefia"
    )


class UnitPartsUnlisted(StatusWarning, tag="unit_parts_unlisted"):
    """A unit's work is done by other units, which are not in `services:`."""

    headline = "parts of {unit} can fail unnoticed"
    remedy = (
        "Add each of the other units to `services:` with `kind: systemd`, before that unit or in "
        "its place."
    )
    scope = "cluster"
    subject_fields = ("unit",)
    unit: Public[str]
    parts: Public[tuple[str, ...]]
    """The other units."""

    says = (
        "{unit} leaves its work to {parts}, which can start on any node and fail unnoticed; add "
        "each to services: with kind: systemd and unit: NAME, before {unit} or in its place"
    )


class UnitHasTimer(StatusWarning, tag="unit_has_timer"):
    """A timer triggers a unit that stays active, so the job does not run on its schedule."""

    headline = "{unit} does not run on its timer's schedule"
    remedy = (
        "Stop and disable the timer. If the job needs its schedule, take the unit out of "
        "`services:`, and run it as a scheduled job."
    )
    scope = "cluster"
    subject_fields = ("unit",)
    unit: Public[str]
    units: Public[tuple[str, ...]]
    """The timers."""

    says = (
        "{unit} does not run on the schedule of {units}, because nefia starts it once and keeps it "
        "active. To run a job on one machine only, take it out of services: and follow "
        "docs/guides/scheduled-jobs.md. If it needs no schedule, stop and disable {units}"
    )


class StrayUnitRuns(StatusWarning, tag="stray_unit_runs"):
    """A unit runs on this node without the lease, and systemd does not stop it."""

    headline = "{unit} may run on two nodes"
    remedy = "End the unit on that node with `systemctl kill UNIT`: it may run on two nodes."
    subject_fields = ("unit",)
    unit: Public[str]
    error: str

    says = (
        "{unit} runs on this node although nefia has not started it here, so it may run on two "
        "nodes ({error}). End it with systemctl kill {unit}"
    )


class UnitUngated(Notice, tag="unit_ungated"):
    """An enabled unit has left `services:`, so nothing keeps it from starting on every node."""

    unit: Public[str]

    says = (
        "{unit} was removed from services: but is enabled, so it starts on this node at the next "
        "boot; to prevent that, run systemctl disable {unit} on each node"
    )


# Hooks.


class DemotionFailed(StatusWarning, tag="demotion_failed"):
    """A hook's `on_demote` has failed after a crash."""

    remedy = (
        "Switch the service off by hand on that node, repair its `on_demote`, and then restart "
        "nefia there."
    )
    says = (
        "{service} may still be on here, since its on_demote failed after a crash "
        "({error}). Switch it off by hand, and restart nefia to end this warning"
    )
    service: Public[str]
    error: str


class PromotionNotRecorded(StatusWarning, tag="promotion_not_recorded"):
    """The disk cannot store the record that makes `on_demote` run after a power loss."""

    remedy = "Free or repair the disk with that directory. The daemon keeps trying."
    services: Public[list[str]]
    directory: Public[str]
    error: str

    def __str__(self) -> str:
        return (
            f"the on_promote of {', '.join(self.services)} is not recorded in {self.directory}: "
            f"{self.error}. After a power loss, on_demote may not run on this node. Free or "
            "repair that disk; the daemon keeps trying"
        )


class CheckCannotStart(StatusWarning, tag="check_cannot_start"):
    """A service's `can_run` command cannot be started on this node, so it counts as failed."""

    remedy = (
        "Install the `can_run` command on that node, or correct its path and permissions. `nefia "
        "config check` shows what is missing."
    )
    follows_from = ("node_unfit",)
    service: Public[str]
    cause: str

    says = "can_run of {service} cannot be started on this node: {cause}"


# The portal.


class ServiceCannotStart(StatusWarning, tag="service_cannot_start"):
    """This node lacks what the portal needs at its next start. It stays eligible to lead."""

    remedy = (
        "Run `nefia config check` on that node, and supply what it lacks before the next failover."
    )
    cause: str

    says = "a service could not start on this node: {cause}"


class PortalCertificateExpires(StatusWarning, tag="portal_certificate_expires"):
    """The certificate that the portal serves expires soon, or has expired."""

    remedy = "Renew the portal's certificate file, and then run `nefia config push`."
    scope = "cluster"
    service: Public[str]
    file: Public[str]
    days: int
    """The whole days that are left. It is negative once the certificate has expired."""

    def __str__(self) -> str:
        when = {0: "within a day", 1: "in 1 day"}.get(self.days, f"in {self.days} days")
        what = "has expired" if self.days < 0 else f"expires {when}"
        return f"{self.service}: its certificate {what}; renew {self.file}, then nefia config push"


class PortalHasNoCertificate(StatusWarning, tag="portal_has_no_certificate"):
    """The portal has not got its first certificate by ACME, so no browser can open it."""

    remedy = (
        "Check that the portal's name leads to it from the internet, and run `nefia portal renew`, "
        "which shows the CA's answer."
    )
    scope = "cluster"
    lasts_seconds = 120.0  # The first order takes a while.
    service: Public[str]
    why: str
    """Why the last attempt has failed. Empty if none has."""

    def __str__(self) -> str:
        cause = f": {self.why}; to try again now, run nefia portal renew" if self.why else ""
        return f"{self.service}: it has no certificate yet{cause}"


class PortalCertificateNotRenewed(StatusWarning, tag="portal_certificate_not_renewed"):
    """A renewal by ACME has failed or is overdue. The portal serves its old certificate."""

    headline = "{service}: its certificate was not renewed"
    remedy = (
        "Check that the portal's name leads to it from the internet, and run `nefia portal renew`, "
        "which shows the CA's answer."
    )
    scope = "cluster"
    says = (
        "{service}: its certificate, which is valid until {expires_at}, was not renewed: {why}; to "
        "try again now, run nefia portal renew"
    )
    service: Public[str]
    expires_at: Public[str]
    why: str


class PortalSilent(StatusWarning, tag="portal_silent"):
    """The portal's process has stopped reporting that it serves."""

    remedy = (
        "nefia restarts the portal by itself. If that recurs, read the leader's log, and check its "
        "load and memory."
    )
    says = "{service}: it does not answer, and is restarted if that lasts for {seconds:g} s"
    service: Public[str]
    seconds: float


class PortalOverloaded(StatusWarning, tag="portal_overloaded"):
    """Within the last minute, the portal had no room for a visitor, or ended a request for one."""

    remedy = (
        "Look for a flood of requests, or for a slow OpenID provider. Tunnels are not affected."
    )
    scope = "cluster"
    says = (
        "{service}: all its connections were in use, and it has dropped requests; look for a "
        "flood, or for a slow OpenID provider"
    )
    service: Public[str]


# Virtual IPs.


class AddressConflict(StatusWarning, tag="address_conflict"):
    """Another machine has claimed a virtual IP."""

    headline = "another machine claims the virtual IP {address}"
    remedy = (
        "Find the machine with that MAC address, and remove the virtual IP there. Keep the virtual "
        "IP out of every DHCP range."
    )
    subject_fields = ("address",)
    says = (
        "the machine with the MAC address {mac} on {interface} has claimed the "
        "virtual IP {address}; remove the address there"
    )
    address: Public[str]
    mac: Public[str]
    """The MAC address of the other machine."""
    interface: Public[str]


class StrayAddress(StatusWarning, tag="stray_address"):
    """This node had virtual IPs without running their service, and nefia has removed them."""

    headline = "something else adds the virtual IP {address}"
    remedy = (
        "Find out what adds the virtual IP on that node, such as keepalived or the network "
        "configuration, and switch that off."
    )
    address: Public[str]
    """The first of `count` virtual IPs."""
    interface: Public[str]
    count: int

    def __str__(self) -> str:
        more = f" and {self.count - 1} more" if self.count > 1 else ""
        return (
            f"{self.interface} had the virtual IP {self.address}{more} although this node did not "
            "run its service, so nefia removed it; find out what adds it, such as keepalived or "
            "the network configuration"
        )


class StrayAddressStays(StatusWarning, tag="stray_address_stays"):
    """nefia cannot look for stray virtual IPs on this node, or cannot remove one."""

    headline = "a stray virtual IP cannot be ruled out or removed"
    remedy = (
        "Look for the virtual IP with `ip address` on that node, and remove it by hand unless the "
        "node leads."
    )
    error: Public[str]

    def __str__(self) -> str:
        return self.error


class AddressRestored(StatusWarning, tag="address_restored"):
    """Something else has removed a virtual IP, and nefia has put it back."""

    headline = "something has removed the virtual IP {address}"
    remedy = (
        "Find out what removes the address, such as NetworkManager or a DHCP client. Restart each "
        "hook that adds routes through it."
    )
    subject_fields = ("address",)
    says = (
        "something else removed the virtual IP {address}, and nefia put it back with its "
        "`routes`; a route that a hook has added may be gone, so restart that hook"
    )
    address: Public[str]


class FlowsAtRisk(StatusWarning, tag="flows_at_risk"):
    """Connection tracking is not being replicated."""

    remedy = (
        "Read the error in `nefia cluster status` on that node, and check its conntrackd and the "
        "interface that carries the flows."
    )
    says = "connections may not survive a failover, since {error}"
    error: str


# Tunnels.


class _TunnelWarning(StatusWarning):
    service: Public[str]

    see: ClassVar[str] = "nefia tunnel list"

    def _says(self, clause: str) -> str:
        return f"{self.service}: {clause}; see {self.see}"


class _TunnelList(_TunnelWarning):
    """There may be thousands of items, so only the first are sent."""

    first: Public[list[str]]
    """The first items in alphabetical order."""
    count: int
    """The number of all items."""

    @classmethod
    def of(cls, service: str, items: Collection[str]) -> list[Self]:
        return [cls(service, nsmallest(MAX_LISTED_KEYS, items), len(items))] if items else []

    def _says(self, clause: str) -> str:
        more = f" and {self.count - len(self.first)} more" if self.count > len(self.first) else ""
        return super()._says(", ".join(map(clause.format, self.first)) + more)


class PeersNotSet(_TunnelWarning, tag="tunnel_peers_not_set"):
    """`wg` or `ip` fails, so changes of the peers do not reach the hub."""

    remedy = (
        "Read the error in `nefia cluster status` on the leader. If a change of the peers cannot "
        "wait, move the hub with `nefia cluster transfer-leader`."
    )
    error: str

    def __str__(self) -> str:
        return self._says(f"its peers cannot be set: {self.error}")


class PeersLeftOut(_TunnelList, tag="tunnel_peers_left_out"):
    """The hub cannot serve some peers, or not at all of their addresses."""

    headline = "{service}: some peers are left out"
    remedy = (
        "`nefia cluster status` on the leader names the conflict of each peer. Correct or remove "
        "those peers."
    )
    scope = "cluster"

    def __str__(self) -> str:
        return self._says("{}")


class AccessNotApplied(StatusWarning, tag="access_not_applied"):
    """The kernel lacks a change of the access rules or of the peers' groups."""

    remedy = (
        "Read the error in `nefia cluster status` on the leader, and repair nftables there. If the "
        "change cannot wait, move the hub with `nefia cluster transfer-leader`."
    )
    says = (
        "{service}: a change of access is not in force, since {error}. Until it is, the earlier "
        "rules apply, and no peer is added"
    )
    service: Public[str]
    error: str


class PeopleUngrouped(_TunnelWarning, tag="access_people_ungrouped"):
    """The portal maps claims to groups, but some people's own devices have none from before, and
    reach what the tunnel's default opens."""

    headline = "{service}: devices without a group get the default access"
    remedy = (
        "Give the devices a group with `nefia tunnel set`, or set `openid.fallback_group` for the "
        "next sign-in."
    )
    scope = "cluster"
    people: str
    """The first of them, each with the id that ends the names of the person's devices."""
    count: int
    """The number of all of them."""

    def __str__(self) -> str:
        return self._says(
            f"devices of {self.people} have no group, and get the default access; give them one "
            "with nefia tunnel set, or set openid.fallback_group for the next sign-in"
        )


class _DeviceList(_TunnelList):
    """Devices that share one problem."""

    problem: ClassVar[str]

    def __str__(self) -> str:
        more = f" and {self.count - len(self.first)} more" if self.count > len(self.first) else ""
        return f"{self.service}: {self.problem.format(', '.join(self.first) + more)}"


class GroupLost(_DeviceList, tag="access_group_lost"):
    """Some devices had their group from a former person or from the claims, and reach nothing
    until they get another."""

    headline = "{service}: devices have lost their group, and reach nothing"
    remedy = (
        "Give each device a group with `nefia tunnel set` or `nefia person set`, or disable the "
        "device."
    )
    scope = "cluster"
    problem = (
        "these devices have lost their group, and reach nothing: {}; give each a group with nefia "
        "tunnel set or nefia person set, or disable it"
    )


class GroupPinned(_DeviceList, tag="access_group_pinned"):
    """Version 0.4.0 or older has deleted the group of some devices of staff. They ignore the
    claims, and get the tunnel's default."""

    headline = "{service}: devices ignore their person's claims"
    remedy = "Run `nefia tunnel set NAME --unset group` for each device, or give it a group."
    scope = "cluster"
    problem = (
        "an older version has pinned these devices to no group, so they ignore their person's "
        "claims: {}; run nefia tunnel set NAME --unset group, or give each a group"
    )


class GroupCopied(_DeviceList, tag="access_group_copied"):
    """Some devices store a group that version 0.4.0 has copied from a former person or from the
    claims. No administrator gave it to them."""

    headline = "{service}: confirm the groups that an older version has copied"
    remedy = "Confirm or change each device's group with `nefia tunnel set NAME --group GROUP`."
    scope = "cluster"
    problem = (
        "these devices keep a group that an older version has copied from a former person or from "
        "the claims: {}; confirm or change it with nefia tunnel set NAME --group GROUP"
    )


class GroupMissing(_DeviceList, tag="access_group_missing"):
    """Some devices get the tunnel's default, although another device of their person has a
    group."""

    headline = "{service}: devices lack their person's group"
    remedy = (
        "Give each device a group with `nefia tunnel set`, or give its person one with `nefia "
        "person set`."
    )
    scope = "cluster"
    problem = (
        "these devices get the default access, although another device of their person has a "
        "group: {}; give each a group with nefia tunnel set, or the person with nefia person set"
    )


class GroupsWithoutRules(_TunnelList, tag="access_groups_without_rules"):
    """Some peers are in a group that no access rule mentions, perhaps because of a typo."""

    headline = "{service}: a group has no access rules, and reaches nothing"
    remedy = (
        "Compare the group's name with `nefia tunnel access show`. Correct the peers' group, or "
        "add a rule for it."
    )
    scope = "cluster"
    see = "nefia tunnel access show"

    def __str__(self) -> str:
        return self._says("the group {} has no access rules and reaches nothing")


class AccessRulesOrphaned(StatusWarning, tag="access_rules_orphaned"):
    """A tunnel is unrestricted, and there are rules for one that may be its former name."""

    remedy = (
        "If you have renamed the tunnel, undo that or add the rules again. Delete the old rules "
        "with `nefia tunnel access off --service NAME`."
    )
    scope = "cluster"
    says = (
        "{service} has no access rules, while those of {former} apply to no tunnel. If you have "
        "renamed it, undo that or add the rules again. To delete the old ones, run nefia tunnel "
        "access off --service {former}"
    )
    service: Public[str]
    former: Public[str]
    """The tunnel that has the rules, but is not configured."""


class EndpointsUnresolved(_TunnelList, tag="tunnel_endpoints_unresolved"):
    """The host names of some peers cannot be resolved."""

    headline = "{service}: the endpoint of a peer cannot be resolved"
    remedy = (
        "Correct the host name in each of those peers' endpoints, or repair the leader's name "
        "servers."
    )
    scope = "cluster"
    first: list[str]
    """The first of the endpoints. Its name may lead to somebody's home, so alerts hide it."""

    def __str__(self) -> str:
        return self._says("the endpoint {} cannot be resolved")


class RoutesMissing(_TunnelList, tag="tunnel_routes_missing"):
    """Some networks of peers cannot be routed into the tunnel."""

    headline = "{service}: a network cannot be routed into the tunnel"
    remedy = (
        "Look for another route to that network with `ip route` on the leader. Remove that route, "
        "or change the peer's networks."
    )

    def __str__(self) -> str:
        return self._says("{} cannot be routed into the tunnel (look for another route to it)")


class NatMissing(_TunnelWarning, tag="tunnel_lacks_nat"):
    """The kernel cannot protect the hub's `source` from a masquerade rule."""

    remedy = "Load the kernel module nft_nat on each server."

    def __str__(self) -> str:
        return self._says(
            "a masquerade rule would override `source`; load the kernel module nft_nat"
        )


class SourceMissing(_TunnelWarning, tag="tunnel_source_missing"):
    """Clients use an IP version for which `source` has no address, and may miss a failover."""

    headline = "{service}: idle IPv{ip_version} clients may not follow a failover"
    remedy = "Make the tunnel's `source` a list with a virtual IP of each IP version."
    scope = "cluster"
    ip_version: int
    peers: Public[str]
    """The first of their names, in words."""

    def __str__(self) -> str:
        return (
            f"{self.service}: `source` has no IPv{self.ip_version} address, so idle clients that "
            f"use IPv{self.ip_version} ({self.peers}) may not follow a failover; make `source` a "
            "list with a virtual IP of each version"
        )


class TunnelNeedsRestart(_TunnelWarning, tag="tunnel_needs_restart"):
    """The tunnel's file has changes that a reload cannot apply."""

    remedy = "Run `nefia service restart SERVICE` when a short interruption is acceptable."

    def __str__(self) -> str:
        return self._says("the changes in [Interface] need nefia service restart")


class ForwardingOff(_TunnelWarning, tag="tunnel_forwarding_off"):
    """The hub is a gateway, by its setting or its hooks, but the kernel does not forward."""

    headline = "{service}: forwarding is off"
    remedy = (
        "Set the sysctls that `nefia cluster status` names to 1 on each server, and keep them in "
        "/etc/sysctl.d."
    )
    is_outage = True
    sysctls: Public[list[str]]
    """The settings that must be 1."""

    def __str__(self) -> str:
        step = how_to_turn_on(self.sysctls)
        return self._says(f"peers are routed, but forwarding is off ({step})")


class GatewayWithoutNat(StatusWarning, tag="gateway_without_nat"):
    """The kernel refuses the table that translates addresses for a gateway."""

    remedy = (
        "Run `modprobe -a nft_chain_nat nft_nat nft_masq nft_ct` on each server, or on the host of "
        "its container."
    )
    is_outage = True
    says = (
        "{service}: what its peers send is not masqueraded, since nftables refuses: {error}; "
        "run modprobe -a nft_chain_nat nft_nat nft_masq nft_ct"
    )
    service: Public[str]
    error: str


class GatewayBlocked(StatusWarning, tag="gateway_blocked"):
    """A firewall drops what a gateway forwards, and nefia cannot or may not change it."""

    headline = "{service}: a firewall blocks its peers"
    remedy = (
        "`nefia cluster status` on the leader prints the firewall command. Run it on each node, "
        "and save it with your rules."
    )
    is_outage = True
    service: Public[str]
    firewall: Public[str]
    """The program or the chain."""
    command: str
    """The shell command that admits the packets."""
    error: str
    """Why nefia has failed to admit them. It is empty for a chain that nefia leaves alone."""

    def __str__(self) -> str:
        what = f"has refused to admit them ({self.error})" if self.error else "drops their packets"
        return (
            f"{self.service}: its peers reach no other network, since {self.firewall} {what}. "
            f"Admit them on each node, and save that with your rules: {self.command}"
        )


class GatewayPassesNothing(StatusWarning, tag="gateway_passes_nothing"):
    """Since the ruleset last changed, a firewall has dropped each new connection of the peers."""

    headline = "{service}: a firewall drops all connections of its peers"
    remedy = (
        "Unless you deny that traffic on purpose, admit it in the leader's firewall. `nefia "
        "cluster status` there prints the commands."
    )
    is_outage = True
    is_certain = False  # The traffic may be denied on purpose.
    service: Public[str]
    packets: int
    """The packets that have tried to open a connection."""
    commands: dict[str, str]
    """For each firewall that may be the cause, the shell command that admits them."""

    def __str__(self) -> str:
        remedies = [f"Admit them in {name}: {command}" for name, command in self.commands.items()]
        return (
            f"{self.service}: a firewall has dropped all {self.packets} attempts of its peers to "
            "reach other networks. That is a fault unless you deny them on purpose. "
            f"{' . '.join(remedies) or 'See nft list ruleset'}"
        )


class HookNatGone(StatusWarning, tag="tunnel_hook_nat_gone"):
    """The NAT rules that a tunnel's hooks have added are gone, as after a firewall's reload."""

    headline = "{service}: its NAT is gone"
    remedy = (
        "Run `nefia tunnel gateway SERVICE`, so that nefia keeps the NAT in force. `nefia service "
        "restart SERVICE` helps until the next reload of the firewall."
    )
    is_outage = True
    says = (
        "{service}: the NAT that its hooks set up is gone, so its peers reach no other network. "
        "Run nefia tunnel gateway {service}, and nefia keeps it in force; nefia service restart "
        "{service} helps until the next firewall reload"
    )
    service: Public[str]


class OnlyHubReachesPeers(Notice, tag="tunnel_routes_not_forwarded"):
    """Networks are routed to peers, but the kernel does not forward. That may be intended."""

    service: Public[str]
    sysctls: Public[list[str]]

    def __str__(self) -> str:
        return (
            f"{self.service}: only the hub reaches the networks behind its peers; for other hosts, "
            f"{how_to_turn_on(self.sysctls)}"
        )


class PeersCorrected(Notice, tag="tunnel_peers_corrected"):
    """In the last hour, nefia has undone a change by wg that the tunnel's file did not have."""

    service: Public[str]
    removed: str
    """The peers that nefia has taken out again, or ""."""
    restored: str
    """The peers that nefia has put back or reset, or ""."""

    def __str__(self) -> str:
        done = [f"{verb} {it}" for verb, it in self.data().items() if it and verb != "service"]
        return (
            f"{self.service}: nefia has undone a change by wg, and {', and '.join(done)}; "
            "to change peers, edit the tunnel's file or use nefia tunnel"
        )


class EndpointsNotKept(_TunnelWarning, tag="tunnel_endpoints_not_kept"):
    """The next hub will not know where some peers are."""

    headline = "{service}: idle devices may have to reconnect after a failover"
    remedy = (
        "Read the cause in `nefia cluster status` on the leader. Until it is repaired, idle "
        "devices may have to reconnect by themselves after a failover."
    )
    scope = "cluster"
    problem: Public[str]

    def __str__(self) -> str:
        return self._says(f"idle devices may have to reconnect, since {self.problem}")


class TunnelsNearlyFull(_TunnelWarning, tag="tunnels_nearly_full"):
    """The tunnels have used most of a limit on peers."""

    remedy = "Remove unused peers with `nefia tunnel remove`."
    scope = "cluster"
    count: int
    limit: int
    what: Public[str]
    """What is counted in `count` and `limit`, in words."""

    def __str__(self) -> str:
        return self._says(f"the tunnels have {self.count} of at most {self.limit} {self.what}")


class FileNamesLockedOut(Notice, tag="tunnel_file_names_locked_out"):
    """A tunnel's file still has peers that are removed or have expired."""

    says = "{file} still names {peers}: they are removed or expired, so no hub admits them"
    file: Public[str]
    peers: Public[str]
    """The first of their names, in words."""
