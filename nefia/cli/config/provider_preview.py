"""Warns whom a configuration push affects if it changes the portal's `openid` settings.

Another issuer or client leaves the refresh tokens behind, and a shorter `lifetime` ends devices
earlier. The leader is asked for the names.
"""

from typing import Any

from nefia.api.hub.provider_change import LifetimePreview, ProviderPreview
from nefia.api.values import Duration
from nefia.base.errors import NefiaError
from nefia.base.text import format_days
from nefia.cli.framework import Setup
from nefia.cli.output import line, note
lazy from nefia.config import Config
lazy from nefia.config.parsing.services_block import services_in
lazy from nefia.config.push.bundle import Bundle
lazy from nefia.config.push.provider_changes import openid_in
lazy from nefia.config.push.store import PushStore
lazy from nefia.config.schema.portal import DEFAULT_LIFETIME_HOURS


def show_left_behind(setup: Setup, config: Config, bundle: bytes) -> None:
    """Compare the bundle's `openid` settings with the installed push, and print the warnings."""
    new = _openid_in(bundle)
    if not new:
        return
    old = _installed_openid(config)
    if not old or _preview_of(new) != _preview_of(old):
        _show_people(setup, _preview_of(new))
    if not old or _lifetime_of(new).ms != _lifetime_of(old).ms:
        _show_devices(setup, _lifetime_of(new))


def _show_people(setup: Setup, request: ProviderPreview) -> None:
    try:
        found = setup.call(request)
    except NefiaError as error:  # The push may be what repairs the leader.
        note(f"Could not ask the leader whose refresh tokens this change affects: {error.message}")
        return
    if found.without_token_count:
        effect = ", so they have to sign in within recheck_sign_in" if request.rechecks else ""
        line(f"warning: the refresh token of {found.without_token} will no longer be used{effect}")


def _show_devices(setup: Setup, lifetime: Duration) -> None:
    try:
        found = setup.call(LifetimePreview(lifetime))
    except NefiaError as error:
        note(f"Could not ask the leader which devices openid.lifetime affects: {error.message}")
        return
    if not found.count:
        return
    devices = "1 device" if found.count == 1 else f"{found.count} devices"
    if found.are_bound:
        line(
            f"warning: openid.lifetime is shorter, so {devices} will end "
            f"{format_days(lifetime.ms / 1000)} after this push unless renewed by a sign-in, "
            f"even if you roll it back: {found.devices}"
        )
    else:
        line(
            f"warning: the shorter openid.lifetime will not bind {devices} before the next "
            f"sign-in, unless the tunnel first runs with nefia 0.7 on all members: {found.devices}"
        )


def _preview_of(openid: dict[str, Any]) -> ProviderPreview:
    """Return the settings that decide who is left behind."""
    rechecks = bool(openid.get("recheck", True))
    return ProviderPreview(openid["issuer"], openid["client_id"], rechecks)


def _lifetime_of(openid: dict[str, Any]) -> Duration:
    return Duration(openid.get("lifetime", f"{DEFAULT_LIFETIME_HOURS}h"))


def _openid_in(bundle: bytes) -> dict[str, Any]:
    return openid_in(services_in(Bundle.decode(bundle).services))


def _installed_openid(config: Config) -> dict[str, Any]:
    """Return the `openid` block of the last installed push, or {} if that is unknown.

    This node's nefia.yaml cannot tell, since it already has the edits that are being pushed.
    """
    assert config.path is not None
    store = PushStore(config.path)
    try:
        bundle = store.bundle(store.installed())
        return _openid_in(bundle) if bundle else {}
    except NefiaError:
        return {}
