"""Lists a change of a tunnel's defaults or DNS settings for the history, with the former values.

No restore undoes such a change, so the history has to say what the opposite change is.
"""

from collections.abc import Iterator, Mapping
from typing import TypeAlias

from msgspec.structs import asdict

from nefia.api.setting_words import EMPTY, setting_text
from nefia.base.text import format_duration
from nefia.state.records import TunnelDefaults, TunnelDns

MAX_VALUE_CHARACTERS = 700
MAX_EVENT_CHARACTERS = 1500
"""The settings of one event. With the rest of it, they have to fit `MAX_CODED_CHARACTERS`."""
MAX_EVENTS_OF_CHANGE = 50
"""The history has room for 1,000 events."""

Settings: TypeAlias = tuple[str, ...]


def of_defaults(old: TunnelDefaults, new: TunnelDefaults) -> list[Settings]:
    """Return the `settings` of each event to record."""
    return _in_events(_default_values(old), _default_values(new))


def of_dns(old: TunnelDns | None, new: TunnelDns | None) -> list[Settings]:
    """Return the `settings` of each event to record. None means that DNS is off."""
    return _in_events(_dns_values(old), _dns_values(new))


def _default_values(defaults: TunnelDefaults) -> dict[str, object]:
    values = asdict(defaults.client)
    if defaults.lifetime_ms:
        values["lifetime"] = format_duration(defaults.lifetime_ms / 1000)
    if defaults.reuse_after_ms:
        values["reuse_addresses_after"] = format_duration(defaults.reuse_after_ms / 1000)
    return values


def _dns_values(dns: TunnelDns | None) -> dict[str, object]:
    if dns is None:
        return {}
    values: dict[str, object] = {
        "address": dns.address,
        "domain": dns.domain,
        "upstreams": dns.upstreams,
    }
    for each in dns.forwards:
        values[f"forwards[{each.name}].addresses"] = each.addresses
    for each in dns.servers:
        values[f"servers[{each.name}].addresses"] = each.addresses
        values[f"servers[{each.name}].follows"] = each.follows or None
    values["without"] = dns.without or None
    return values


def _in_events(old: Mapping[str, object], new: Mapping[str, object]) -> list[Settings]:
    events: list[Settings] = [()]
    for setting in _changes(old, new):
        if sum(map(len, events[-1])) + len(setting) > MAX_EVENT_CHARACTERS and events[-1]:
            events.append(())
        events[-1] += (setting,)
    return events[:MAX_EVENTS_OF_CHANGE]


def _changes(old: Mapping[str, object], new: Mapping[str, object]) -> Iterator[str]:
    for name in {**old, **new}:
        if old.get(name) != new.get(name):
            yield setting_text(name, _text(old.get(name)), _text(new.get(name)))


def _text(value: object) -> str | None:
    if value is None:
        return None
    text = ", ".join(value) if isinstance(value, tuple) else str(value)
    if len(text) > MAX_VALUE_CHARACTERS:
        return f"{text[:MAX_VALUE_CHARACTERS]}..."
    return text or EMPTY
