"""Names the people whom a push of other `openid` settings leaves behind."""

from __future__ import annotations

from typing import TYPE_CHECKING

from nefia.api.provider_change import ProviderPreview
from nefia.base.errors import NefiaError
from nefia.cli.framework import Setup
from nefia.cli.output import line, note

if TYPE_CHECKING:
    from nefia.config import Config


def show_left_behind(setup: Setup, config: Config, bundle: bytes) -> None:
    request = _preview_of(bundle)
    if request is None or request == _preview_of_installed(config):
        return
    try:
        found = setup.call(request)
    except NefiaError as error:  # The push may be what repairs the leader.
        note(
            "Could not ask the leader whose suspensions or refresh tokens this change affects: "
            f"{error.message}"
        )
        return
    if found.restricted_count:
        line(f"warning: the suspension or restriction of {found.restricted} will no longer apply")
    if found.without_token_count:
        effect = ", so they have to sign in within recheck_sign_in" if request.rechecks else ""
        line(f"warning: the refresh token of {found.without_token} will no longer be used{effect}")


def _preview_of(bundle: bytes) -> ProviderPreview | None:
    """Return the settings that decide who is left behind, or None without an `openid` block."""
    from nefia.config.parsing.services_block import services_in
    from nefia.config.push.bundle import Bundle
    from nefia.config.push.provider_changes import openid_in

    openid = openid_in(services_in(Bundle.decode(bundle).services))
    if not openid:
        return None
    return ProviderPreview(openid["issuer"], openid["client_id"], bool(openid.get("recheck")))


def _preview_of_installed(config: Config) -> ProviderPreview | None:
    """Return those of the last push. This node's own files have the edits already."""
    from nefia.config.push.store import PushStore

    assert config.path is not None
    store = PushStore(config.path)
    try:
        bundle = store.bundle(store.installed())
        return _preview_of(bundle) if bundle else None
    except NefiaError:
        return None
