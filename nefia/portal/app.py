"""The portal's routes, and the pages for what goes wrong on any of them."""

from functools import partial
from urllib.parse import urlencode

import structlog
from starlette.applications import Starlette
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route
from starlette.types import ASGIApp

from nefia.api.hub.grants import INVITATION_PATH, LOGIN_PATH
from nefia.base.errors import InvalidArgument, NefiaError, NewerFormat, Overloaded
from nefia.client.attempts import TRANSIENT
from nefia.portal import (
    access,
    assign_many,
    audit,
    connection_log,
    devices,
    downloads,
    grants,
    groups,
    handover,
    invite,
    invite_many,
    links,
    machines,
    name_servers,
    passkeys,
    people,
    recheck_page,
    reissue,
    words,
)
from nefia.portal.daemon import Daemon, over_socket
from nefia.portal.middleware import Checked
from nefia.portal.settings import Settings
from nefia.portal.site import SIGN_IN, Problem, Site, Stale
from nefia.portal.visit import signed

_log = structlog.get_logger()

READ = ["GET"]
CHANGE = ["POST"]
FORM = ["GET", "POST"]
MEDIA_TYPES = {"css": "text/css", "js": "text/javascript", "svg": "image/svg+xml"}


async def _static(site: Site, request: Request) -> Response:
    name = request.path_params["name"]
    if name not in site.static:
        raise HTTPException(404)
    # The pages name these files with a digest of their content.
    headers = {"cache-control": "max-age=86400"}
    return Response(site.static[name], 200, headers, MEDIA_TYPES[name.rpartition(".")[2]])


ROUTES = (
    ("/static/{name}", _static, READ),
    (INVITATION_PATH + "{secret}", links.invitation, FORM),
    (INVITATION_PATH + "{secret}/connection", links.connection, READ),
    (LOGIN_PATH + "{secret}", links.login, FORM),
    ("/download", downloads.download, CHANGE),
    ("/", signed(devices.home), READ),
    ("/mine", signed(devices.mine), READ),
    ("/mine/add", signed(devices.add_mine), FORM),
    ("/add", signed(devices.add), FORM),
    ("/device", signed(devices.device), FORM),
    ("/device/connection", signed(devices.connection), READ),
    ("/device/disable", signed(devices.disable), FORM),
    ("/device/enable", signed(devices.enable), CHANGE),
    ("/device/renew", signed(devices.renew), CHANGE),
    ("/device/rotate", signed(devices.rotate), FORM),
    ("/device/reissue", signed(reissue.reissue), FORM),
    ("/device/remove", signed(devices.remove), FORM),
    ("/device/rename", signed(devices.rename), FORM),
    ("/device/assign", signed(handover.assign), FORM),
    ("/people", signed(people.people), READ),
    ("/people/add", signed(people.add), FORM),
    ("/people/assign", signed(assign_many.assign_many), FORM),
    ("/person", signed(people.person), FORM),
    ("/person/suspend", signed(people.suspend), FORM),
    ("/person/resume", signed(people.resume), CHANGE),
    ("/person/remove", signed(people.remove), FORM),
    ("/person/rename", signed(people.rename), FORM),
    ("/person/delete", signed(people.delete), FORM),
    ("/groups", signed(groups.groups), READ),
    ("/group", signed(groups.group), FORM),
    ("/connections", signed(connection_log.connections), READ),
    ("/machines", signed(machines.machines), READ),
    ("/machines/hub", signed(machines.hub), READ),
    ("/machine/maintain", signed(machines.begin_maintenance), FORM),
    ("/machine/resume", signed(machines.end_maintenance), FORM),
    ("/access", signed(access.overview), READ),
    ("/access/who", signed(access.who), READ),
    ("/access/rule", signed(access.rule), FORM),
    ("/access/name", signed(access.name), FORM),
    ("/access/includes", signed(access.includes), FORM),
    ("/access/default", signed(access.default), FORM),
    ("/name-servers", signed(name_servers.name_servers), FORM),
    ("/history", signed(audit.history), READ),
    ("/invitations/many", signed(invite_many.invite_many), FORM),
    ("/invitations", signed(grants.invitations), READ),
    ("/invitations/revoke", signed(grants.revoke), FORM),
    ("/invitations/new", signed(invite.invite), FORM),
    ("/invitations/outdated", signed(reissue.outdated), FORM),
    ("/sign-ins", signed(grants.sign_ins), FORM),
    ("/passkey", passkeys.ceremony, CHANGE),
    ("/passkeys", signed(passkeys.passkeys), FORM),
    ("/rechecks", signed(recheck_page.rechecks), FORM),
    ("/sign-out", signed(grants.sign_out), CHANGE),
)


def create_app(settings: Settings, daemon: Daemon | None = None) -> ASGIApp:
    site = Site(settings, daemon or Daemon(over_socket(settings.socket)))
    routes = [Route(path, partial(page, site), methods=methods) for path, page, methods in ROUTES]
    if settings.openid:
        from nefia.portal import openid_routes

        routes += openid_routes.routes(site, settings.openid)
    explain = partial(_explain, site)
    handlers = dict.fromkeys((Problem, Stale, NefiaError, HTTPException, Exception), explain)
    app = Starlette(routes=routes, exception_handlers=handlers)
    # Behind a proxy, such a redirect would lead to plain HTTP.
    app.router.redirect_slashes = False
    return Checked(app, site)


async def _explain(site: Site, request: Request, error: Exception) -> Response:
    match error:
        case Problem():
            return site.problem(request, error.status, error.title, error.text)
        case Stale():
            return site.redirect(error.back, words.stale(error.what), "bad")
        case HTTPException():
            text = "Check the address. If it is a link that you were sent, copy all of it."
            return site.problem(request, error.status_code, "There is no such page", text)
        case NefiaError() if reason := words.reason_of(error):
            return _refused(site, request, reason)
        case InvalidArgument():
            text = "Its address or form has a mistake, so nothing was changed."
            return site.problem(request, 400, "This request was refused", text)
        case NewerFormat():
            text = "Nothing was changed. It works once all VPN servers have been upgraded."
            return site.problem(request, 409, "This needs a newer version", text)
        case NefiaError():
            _log.warning("portal_request_failed", code=error.code, cause=error.message)
            return site.page(
                request,
                "again",
                503,
                posted=request.method == "POST",
                in_doubt=error.changed is not False,
                is_transient=isinstance(error, (*TRANSIENT, Overloaded)),
            )
    text = "The portal has a fault, which is in its log. Check whether your change was made."
    return site.problem(request, 500, "Something went wrong", text)


def _refused(site: Site, request: Request, reason: str) -> Response:
    if reason == "signed_out":
        ended = bool(site.cookie(request, SIGN_IN))
        status = 200 if request["path"] == "/" else 403
        response = site.page(request, "signed_out", status, ended=ended, me=None)
        if ended:
            site.delete_cookie(response, SIGN_IN)
        return response
    if request["path"].startswith(LOGIN_PATH):
        text = "It was used, has expired or was revoked. To make a new one, run nefia portal login."
        return site.problem(request, 410, "This link no longer works", text)
    if reason in ("used", "bad_link"):
        return site.page(request, "used", 410, state=reason, seed_digest="")
    if reason == "no_such_person":
        return site.problem(request, 404, "There is no such person", "Look among the people.")
    if reason == "shared_name":
        choices = f"/?{urlencode({'search': request.query_params.get('name', '')})}"
        return site.redirect(choices, words.refusal(reason), "warn")
    if reason == "no_such_peer":
        return site.problem(request, 404, "There is no such device", "It may have been removed.")
    return site.problem(request, 403, "This is not possible", words.refusal(reason))
