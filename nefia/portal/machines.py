"""The pages that show the cluster's machines, and begin and end their maintenance."""

from starlette.responses import JSONResponse, Response

from nefia.api.hub import machines as api
from nefia.portal import conditions, words
from nefia.portal.site import Problem
from nefia.portal.visit import Visit


async def machines(visit: Visit) -> Response:
    cluster = await visit.site.ask(api.PortalMachines(visit.secret))
    problems, notices = conditions.entries(cluster)
    return await visit.page("machines", cluster=cluster, problems=problems, notices=notices)


async def hub(visit: Visit) -> Response:
    """The page of a maintenance asks this until the hub has moved."""
    cluster = await visit.site.ask(api.PortalMachines(visit.secret))
    return JSONResponse({"hub": next(each.id for each in cluster.machines if each.role == "hub")})


async def begin_maintenance(visit: Visit) -> Response:
    machine = await _machine(visit)
    with words.mistakes() as wrong:
        if visit.submitted:
            _require_same_role(machine, visit.form["role"])
            await visit.site.ask(api.PortalDrain(visit.secret, machine.id))
            # There is no notice. The page says whether the machine may be switched off by now.
            return visit.site.redirect("/machines")
    return await visit.page("maintenance", machine=machine, wrong=wrong)


def _require_same_role(machine: api.Machine, confirmed_role: str) -> None:
    """Somebody who has agreed to maintain a standby has not agreed to move the VPN."""
    if machine.role != confirmed_role and not (machine.is_drained or machine.maintenance_refusal):
        text = f"The role of {machine.id} has changed, so nothing was done. Read this again."
        raise words.Invalid("", text)


async def end_maintenance(visit: Visit) -> Response:
    machine = await _machine(visit)
    with words.mistakes() as wrong:
        if visit.submitted:
            await visit.site.ask(api.PortalResume(visit.secret, machine.id))
            return visit.site.redirect("/machines", f"The maintenance of {machine.id} has ended.")
    return await visit.page("end_maintenance", machine=machine, wrong=wrong)


async def _machine(visit: Visit) -> api.Machine:
    cluster = await visit.site.ask(api.PortalMachines(visit.secret))
    for machine in cluster.machines:
        if machine.id == visit.query("id"):
            return machine
    raise Problem(404, "There is no such machine", "It may have been removed.")
