"""The two pages of a sign-in by OpenID Connect. Importing them needs the extra `openid`."""

from collections.abc import Iterator
from contextlib import contextmanager

import structlog
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from nefia.api.hub.portal import PortalSignIn
from nefia.base.errors import InvalidArgument, Permission
from nefia.base.text import listed, printable
from nefia.portal.openid import Person, Provider, Refused, Unavailable
from nefia.portal.settings import OpenIdSettings
from nefia.portal.site import Problem, Site

CALLBACK = "/openid/callback"
ATTEMPT = "openid"
"""The cookie of a sign-in in progress."""
ATTEMPT_SECONDS = 15 * 60

_log = structlog.get_logger()


def routes(site: Site, settings: OpenIdSettings) -> list[Route]:
    provider = Provider(settings, site.settings.url + CALLBACK)

    async def start(_request: Request) -> Response:
        with _explained():
            attempt = await provider.begin()
        response = site.redirect(attempt.url)
        site.set_cookie(response, ATTEMPT, attempt.cookie, ATTEMPT_SECONDS)
        return response

    async def callback(request: Request) -> Response:
        with _explained():
            person = await provider.finish(request.query_params, site.cookie(request, ATTEMPT))
        asked = PortalSignIn(
            person.issuer,
            person.subject,
            person.name,
            person.values,
            person.admin_values,
            refresh_token=person.refresh_token,
        )
        try:
            signed_in = await site.ask(asked)
        except (Permission, InvalidArgument) as error:
            lacks_claim = isinstance(error, Permission) and not person.values
            _log.warning(
                "openid_not_admitted",
                name=person.name,
                claim=settings.claim,
                values=listed([printable(each) for each in person.values]),
                cause=_no_value(settings.claim, settings) if lacks_claim else error.message,
            )
            text = f"You are signed in as {person.name}. Ask your administrator for access."
            raise Problem(403, "This account may not use the VPN", text) from None
        if not signed_in.me.is_admin:
            _log_why_staff(person, settings)
        response = site.signed_in(signed_in.secret)
        site.delete_cookie(response, ATTEMPT)
        return response

    return [Route("/openid/start", start), Route(CALLBACK, callback)]


def _log_why_staff(person: Person, settings: OpenIdSettings) -> None:
    """Nothing else tells an administrator who gets the staff's pages what is missing."""
    claim = settings.admins_claim or settings.claim
    values = person.admin_values if settings.admins_claim else person.values
    _log.info(
        "openid_not_admin",
        name=person.name,
        claim=claim,
        values=listed([printable(each) for each in values]),
        cause="no value is in admins" if values else _no_value(claim, settings),
    )


def _no_value(claim: str, settings: OpenIdSettings) -> str:
    if claim == "email":
        return "the provider sent no verified email address, which needs email_verified: true"
    cause = f"the provider sent no value of {claim}; have it add that claim to the token"
    if claim == "groups" and "groups" not in settings.scopes:
        return f"{cause}, which Authelia, Dex and Okta do only with scopes: [groups]"
    return cause


@contextmanager
def _explained() -> Iterator[None]:
    """Only the log gets the cause, which may describe the company's network."""
    try:
        yield
    except Refused as error:
        _log.warning("openid_refused", cause=str(error))
        text = (
            "It was cancelled, took too long or could not be verified. Sign in again. If that "
            "fails too, your administrator finds the cause in the portal's log."
        )
        raise Problem(400, "The sign-in failed", text) from None
    except Unavailable as error:
        _log.warning("openid_unavailable", cause=str(error))
        text = (
            "Your company's sign-in service is not working. Devices that are set up keep working, "
            "and so do invitations. Try again in a few minutes."
        )
        raise Problem(503, "You cannot sign in right now", text) from None
