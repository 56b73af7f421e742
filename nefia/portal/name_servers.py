"""The form that changes the name servers in the devices' files."""

from starlette.responses import Response

from nefia.api.hub.name_servers import NameServers, PortalNameServers, PortalSetNameServers
from nefia.api.hub.tunnels import MAX_DNS
from nefia.base.errors import InvalidArgument
from nefia.portal import words
from nefia.portal.site import Stale
from nefia.portal.visit import Visit


async def name_servers(visit: Visit) -> Response:
    stored = await visit.site.ask(PortalNameServers(visit.secret))
    with words.mistakes() as wrong:
        if visit.submitted:
            if stored.dns not in (_listed(visit.form["old_dns"]), _listed(visit.form["dns"])):
                raise Stale("/name-servers", "the name servers have changed")
            if (await _save(visit)).warnings:
                notice = "Saved, but new files would not work yet."
                return visit.site.redirect("/name-servers", notice, "warn")
            notice = "Saved. Each device needs a new file to use these name servers."
            return visit.site.redirect("/invitations/outdated", notice)
    form = visit.editor(dns=", ".join(stored.dns))
    return await visit.page(
        "name_servers", wrong=wrong, form=form, all_advice=stored.advice, hub=stored.hub
    )


def _listed(text: str) -> tuple[str, ...]:
    return tuple(text.replace(",", " ").split())


async def _save(visit: Visit) -> NameServers:
    typed = _listed(visit.form["dns"])
    try:
        return await visit.site.ask(PortalSetNameServers(visit.secret, typed))
    except InvalidArgument:
        advice = f"Enter up to {MAX_DNS} IP addresses and search domains, with commas between them."
        raise words.Invalid("dns", advice) from None
