"""Admits a tunnel through firewalld, over D-Bus, since newer versions lock their table.

The link joins the zone `nefia`, and a policy lets that zone forward. The zone `trusted` would also
open all ports of the hub itself. Instead, `nefia` gets the openings of the default zone, to which
the link would belong otherwise.

firewalld takes new zones and policies only from its permanent configuration, so nefia defines both
once on each node. They stay, and do nothing without a link.
"""

import json
from typing import Any

import structlog
import trio
from attrs import frozen

from nefia.base.execute import Execute
from nefia.linux.nftables import INET, Chain

CHAIN = Chain(INET, "firewalld", "filter_FORWARD")
"""With its older back end, firewalld has no such chain, and `iptables` admits the tunnel."""
ZONE = "nefia"
POLICY = "nefia-gateway"

_log = structlog.get_logger("nefia.services")

_BUS = "org.fedoraproject.FirewallD1"
_PATH = "/org/fedoraproject/FirewallD1"
_OPENINGS = {
    "services": "as",
    "ports": "a(ss)",
    "protocols": "as",
    "rules_str": "as",
    "source_ports": "a(ss)",
    "forward_ports": "a(ssss)",
    "icmp_blocks": "as",
    "icmp_block_inversion": "b",
}
"""The settings of a zone that decide what reaches the hub itself, with their D-Bus types."""
_RUNTIME = _OPENINGS | {"interfaces": "as", "sources": "as", "masquerade": "b", "forward": "b"}
"""The settings of a zone that a reload would reset."""
_POLICY = {
    "target": ("s", "ACCEPT"),
    "ingress_zones": ("as", [ZONE]),
    "egress_zones": ("as", ["ANY"]),
    "priority": ("i", 30_000),  # The operator's own policies come first.
    "description": ("s", "Lets the peers of nefia's WireGuard gateways reach other networks."),
}


@frozen
class Firewalld:
    """All methods that ask firewalld raise OSError."""

    run: Execute

    async def admit(self, interface: str) -> str:
        """Return the zone that the operator has chosen for the link, if any. It stays."""
        zone: str = await self._call("zone.getZoneOfInterface", "s", interface)
        if zone not in ("", ZONE):
            return zone
        default: str = await self._call("getDefaultZone")
        wanted = await self._settings(default)
        if wanted.get("target") == "ACCEPT":
            await self.withdraw(interface)
            return ""
        if wanted.get("target", "default") != "default":  # Only that target answers ICMP.
            wanted |= {"icmp_block_inversion": True, "icmp_blocks": []}
        if POLICY not in await self._call("policy.getPolicies"):
            with trio.CancelScope(shield=True):  # Half of it would lose the runtime settings.
                await self._define()
            zone = ""
        await self._update(ZONE, wanted, _OPENINGS)
        if not zone:
            await self._call("zone.changeZoneOfInterface", "ss", ZONE, interface)
        return ""

    async def withdraw(self, interface: str) -> None:
        if await self._call("zone.getZoneOfInterface", "s", interface) == ZONE:
            await self._call("zone.removeInterface", "ss", ZONE, interface)

    async def _define(self) -> None:
        """Add the zone and the policy. The reload for that keeps the zones' runtime settings."""
        if POLICY in await self._call("config.getPolicyNames"):
            raise OSError(f"it has not loaded the policy {POLICY}")  # Never reload in a loop.
        if ZONE not in await self._call("config.getZoneNames"):
            described = {"description": ("s", "The links of nefia's WireGuard gateways.")}
            await self._call("config.addZone2", "sa{sv}", ZONE, *_words(described))
        await self._call("config.addPolicy", "sa{sv}", POLICY, *_words(_POLICY))
        in_use = {*await self._call("zone.getActiveZones"), await self._call("getDefaultZone")}
        before = {zone: await self._settings(zone) for zone in sorted(in_use)}
        await self._call("reload")
        for zone, settings in before.items():
            # The operator may have switched these off at runtime, or may have reloaded just now
            # in order to switch them on. nefia cannot tell, and opens nothing.
            if left_off := await self._update(zone, settings, _RUNTIME):
                hint = "if they should apply, run firewall-cmd --reload"
                _log.warning("firewalld_settings_left_off", zone=zone, settings=left_off, hint=hint)

    async def _settings(self, zone: str) -> dict[str, Any]:
        """Return a zone's runtime settings. firewalld leaves out the empty ones."""
        found = await self._call("zone.getZoneSettings2", "s", zone)
        return {key: value["data"] for key, value in found.items()}

    async def _update(self, zone: str, wanted: dict[str, Any], types: dict[str, str]) -> list[str]:
        """Change a zone's runtime settings, and return the keys that have lost something."""
        has = await self._settings(zone)
        changes = {
            key: (kind, wanted.get(key, False if kind == "b" else []))
            for key, kind in types.items()
            if _unordered(has.get(key)) != _unordered(wanted.get(key))
        }
        if changes:
            await self._call("zone.setZoneSettings2", "sa{sv}", zone, *_words(changes))
        return [key for key in changes if _has_more(has.get(key), wanted.get(key))]

    async def _call(self, method: str, *arguments: str) -> Any:
        """Call a method by busctl, which starts a hundred times as fast as firewall-cmd."""
        part, _, name = method.rpartition(".")
        path = f"{_PATH}/config" if part == "config" else _PATH
        call = ("call", _BUS, path, f"{_BUS}.{part}".rstrip("."), name, *arguments)
        answer = await self.run(("busctl", "--auto-start=no", "--json=short", "--", *call), "")
        try:
            return next(iter(json.loads(answer)["data"]), None) if answer.strip() else None
        except ValueError, KeyError:
            raise OSError(f"busctl's answer to {name} is not JSON") from None


def command(interface: str) -> str:
    """Return what lets the link forward without nefia, from a zone of its own."""
    changes = (
        f"--new-zone {interface}",
        f"--zone {interface} --change-interface {interface}",
        f"--new-policy {interface}-fw",
        f"--policy {interface}-fw --add-ingress-zone {interface}",
        f"--policy {interface}-fw --add-egress-zone ANY",
        f"--policy {interface}-fw --set-target ACCEPT",
    )
    return "".join(f"firewall-cmd --permanent {it}; " for it in changes) + "firewall-cmd --reload"


def leave_command(interface: str, zone: str) -> str:
    """Return what leaves the link to nefia. A policy for `zone` would open its other links too."""
    leave = f"--zone {zone} --remove-interface {interface}"
    return f"firewall-cmd --permanent {leave}; firewall-cmd {leave}"


def _has_more(value: Any, other: Any) -> bool:
    if isinstance(value, list):
        return any(each not in (other or ()) for each in value)
    return bool(value) and not other


def _unordered(value: Any) -> object:
    return (sorted(value) if isinstance(value, list) else value) or None


def _words(settings: dict[str, Any]) -> list[str]:
    """Spell a dictionary of types and values as busctl's arguments."""
    words = [str(len(settings))]
    for key, (kind, value) in settings.items():
        words += key, kind
        if not isinstance(value, list):
            words.append(str(value).lower() if kind == "b" else str(value))
            continue
        words.append(str(len(value)))
        for item in value:
            words += item if isinstance(item, list) else [item]
    return words
