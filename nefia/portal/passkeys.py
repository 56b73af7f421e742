"""The list of passkeys, and the two requests of `passkey.js`. The daemon judges both."""

from starlette.requests import Request
from starlette.responses import JSONResponse, Response

from nefia.api.hub import passkeys as api
from nefia.base.errors import NefiaError
from nefia.portal import words
from nefia.portal.site import SIGN_IN, SIGN_IN_SECONDS, Site
from nefia.portal.visit import Visit


async def ceremony(site: Site, request: Request) -> Response:
    """Return a challenge, or take its answer. With the secret of a link, this is an enrolment."""
    form = await site.form(request)
    try:
        if not form["answer"]:
            challenge = await site.ask(api.PortalChallenge(form["link"]))
            return Response(challenge.options, media_type="application/json")
        signed_in = await site.ask(api.PortalUsePasskey(form["answer"], form["link"]))
    except NefiaError as error:
        if reason := words.reason_of(error):
            return JSONResponse({"refused": words.refusal(reason)}, 403)
        raise
    response = JSONResponse({})
    site.set_cookie(response, SIGN_IN, signed_in.secret, SIGN_IN_SECONDS)
    return response


async def passkeys(visit: Visit) -> Response:
    if who := visit.form["id"]:
        await visit.site.ask(api.PortalRevokePasskey(visit.secret, who))
        return visit.site.redirect("/passkeys", "The passkey no longer works.")
    listed = await visit.site.ask(api.PortalPasskeys(visit.secret))
    return await visit.page("passkeys", passkeys=listed.passkeys)
