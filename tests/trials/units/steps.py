"""Steps on a cluster whose units the tests write themselves."""

from tests.lab.procedures import status_of
from tests.lab.site import Site
from tests.trials.programs.steps import set_services


def configure(site: Site, *services: str):
    set_services(site.machines[0], f"services: [{', '.join(services)}]\n")
    return site.machines[0]


def codes(machine, level: str) -> set[str]:
    return {each["code"] for each in status_of(machine).get(level, ())}
