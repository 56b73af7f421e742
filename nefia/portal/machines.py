"""The pages that show the cluster's machines, and begin and end their maintenance."""

from __future__ import annotations

from starlette.responses import JSONResponse, Response

from nefia.api import machines as api
from nefia.portal import words
from nefia.portal.site import Problem
from nefia.portal.visit import Visit


async def machines(visit: Visit) -> Response:
    return visit.page("machines", cluster=await visit.site.ask(api.PortalMachines(visit.secret)))


async def hub(visit: Visit) -> Response:
    """The page of a maintenance asks this until the hub has moved."""
    cluster = await visit.site.ask(api.PortalMachines(visit.secret))
    return JSONResponse({"hub": next(each.id for each in cluster.machines if each.role == "hub")})


async def begin_maintenance(visit: Visit) -> Response:
    machine = await _machine(visit)
    with words.mistakes() as wrong:
        if visit.submitted:
            await visit.site.ask(api.PortalDrain(visit.secret, machine.id))
            return visit.site.redirect("/machines", f"{machine.id} is in maintenance.")
    return visit.page("maintenance", machine=machine, wrong=wrong)


async def end_maintenance(visit: Visit) -> Response:
    machine = await _machine(visit)
    with words.mistakes() as wrong:
        if visit.submitted:
            await visit.site.ask(api.PortalResume(visit.secret, machine.id))
            return visit.site.redirect("/machines", f"The maintenance of {machine.id} has ended.")
    return visit.page("end_maintenance", machine=machine, wrong=wrong)


async def _machine(visit: Visit) -> api.Machine:
    cluster = await visit.site.ask(api.PortalMachines(visit.secret))
    for machine in cluster.machines:
        if machine.id == visit.query("id"):
            return machine
    raise Problem(404, "There is no such machine", "It may have been removed.")
