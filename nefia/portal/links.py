"""The pages behind one-time links: a device's invitation, and an administrator's sign-in.

Chat programs fetch a link to show a preview. So a GET only shows a form, and the POST uses the link
up. The form is *seeded* with a random cookie, by which the same browser can repeat a POST whose
answer was lost.
"""

from starlette.requests import Request
from starlette.responses import JSONResponse, Response

from nefia.api.hub import portal as api
from nefia.portal import handout, words
from nefia.portal.site import Site, is_secret, token


def _secret(request: Request) -> str:
    secret: str = request.path_params["secret"]
    if not is_secret(secret):
        raise api.refusal("bad_link")
    return secret


async def invitation(site: Site, request: Request) -> Response:
    secret = _secret(request)
    form = await site.form(request)
    with words.mistakes() as wrong:
        if request.method == "POST":
            keys = handout.Keys.of(site, request, form)
            made = await site.ask(api.PortalUseInvitation(secret, keys.public, keys.retry_secret))
            return handout.page(site, request, made, keys, f"/invite/{secret}/connection")
    status = await site.ask(api.PortalInvitation(secret))
    if status.state == "open":
        code = 422 if wrong else 200
        return site.seeded_page(request, "invitation", code, invitation=status, wrong=wrong)
    seed_digest = site.seed_digest_of_link(request) if status.state == "used" else ""
    shown = {"state": status.state, "obstacle": status.obstacle, "seed_digest": seed_digest}
    return site.page(request, "used", 410, wrong=wrong, **shown)


async def connection(site: Site, request: Request) -> Response:
    status = await site.ask(api.PortalInvitation(_secret(request)))
    is_connected = status.state == "connected"
    return JSONResponse(handout.progress(request, status.obstacle, is_connected=is_connected))


async def login(site: Site, request: Request) -> Response:
    secret = _secret(request)
    with words.mistakes() as wrong:
        if request.method == "POST":
            form = await site.form(request)
            new_secret = token(site.new_secret(request, form))
            signed_in = await site.ask(api.PortalUseLink(secret, new_secret))
            return site.signed_in(signed_in.secret)
    link = await site.ask(api.PortalLink(secret))
    return site.seeded_page(request, "login", 422 if wrong else 200, link=link, wrong=wrong)
