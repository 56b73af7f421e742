"""The form that changes the name servers in the devices' files."""

from starlette.responses import Response

from nefia.api.hub.name_servers import NameServers, PortalNameServers, PortalSetNameServers
from nefia.api.hub.tunnels import MAX_DNS
from nefia.base.errors import InvalidArgument
from nefia.portal import words
from nefia.portal.site import Form
from nefia.portal.visit import Visit


async def name_servers(visit: Visit) -> Response:
    with words.mistakes() as wrong:
        if visit.submitted:
            if (await _save(visit)).warnings:
                notice = "Saved, but new files would not work yet."
                return visit.site.redirect("/name-servers", notice, "warn")
            notice = "Saved. Each device needs a new file to use these name servers."
            return visit.site.redirect("/invitations/outdated", notice)
    stored = await visit.site.ask(PortalNameServers(visit.secret))
    form = visit.form or Form(dns=", ".join(stored.dns))
    return visit.page(
        "name_servers", wrong=wrong, form=form, all_advice=stored.advice, hub=stored.hub
    )


async def _save(visit: Visit) -> NameServers:
    typed = tuple(visit.form["dns"].replace(",", " ").split())
    try:
        return await visit.site.ask(PortalSetNameServers(visit.secret, typed))
    except InvalidArgument:
        advice = f"Enter up to {MAX_DNS} IP addresses and search domains, with commas between them."
        raise words.Invalid("dns", advice) from None
