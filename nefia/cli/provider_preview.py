"""Names the people whom a push of other `openid` settings leaves behind."""

from __future__ import annotations

from nefia.api.provider_change import ProviderPreview
from nefia.base.errors import NefiaError
from nefia.cli.framework import Setup
from nefia.cli.output import line, note


def show_left_behind(setup: Setup, bundle: bytes) -> None:
    from nefia.config.parsing.services_block import services_in
    from nefia.config.push.bundle import Bundle
    from nefia.config.push.provider_changes import openid_in

    openid = openid_in(services_in(Bundle.decode(bundle).services))
    if not openid:
        return
    rechecks = bool(openid.get("recheck"))
    request = ProviderPreview(openid["issuer"], openid["client_id"], rechecks)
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
        effect = ", so they have to sign in within recheck_sign_in" if rechecks else ""
        line(f"warning: the refresh token of {found.without_token} will no longer be used{effect}")
