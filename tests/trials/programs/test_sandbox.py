"""Where the shipped units stop a program, doing what the error says makes it work."""

import shlex

import pytest

from tests.lab.observer import Check
from tests.lab.procedures import PUSH
from tests.trials.programs.image import VENV
from tests.trials.programs.steps import Deployment, install, set_services
from tests.waiting import at_leisure

IS_AT_HOME = "curl -s 127.0.0.1:8000 | grep 'at home'"


def command(name: str, run: str, directory: str, data: str = "") -> str:
    keys = f"name: {name}, kind: command, run: {run}, directory: {directory}"
    keys += f", accept_local_data: [{data}]"
    return f"services: [{{{keys}, user: www-data, on_failure: retry}}]\n"


def error_of_push(site, services: str) -> str:
    machine = site.machines[0]
    set_services(machine, services)
    return machine.type(PUSH, fails=True)


WRITERS = {
    "gunicorn": f"[{VENV}/bin/gunicorn, --error-logfile, log, 'wsgiref.simple_server:demo_app']",
    "node": """[node, -e, "fs.writeFileSync('state', ''); setInterval(Date, 1000)"]""",
    "huey": f"[{VENV}/bin/huey_consumer, tasks.huey]",
}


@pytest.mark.parametrize("name", WRITERS)
def test_a_program_that_writes_beside_its_code(site, name):
    site.observer.waive(Check.TRACEBACK, because="the programs print them")
    directory = f"/srv/{name}" + " at 100%" * (name == "node")
    tasks = "import huey\nhuey = huey.SqliteHuey()\n"
    quoted = shlex.quote(directory)
    install(site, {f"{directory}/tasks.py": tasks}, [f"chown www-data {quoted}"])
    assert "accept_local_data" in error_of_push(site, command(name, WRITERS[name], directory))
    services = command(name, WRITERS[name], directory, data=directory)

    with Deployment(site, services, name) as deployment:
        find_own_file = f"find {quoted} -type f -user www-data -not -name '*.pyc' | grep ."
        at_leisure(lambda: deployment.leader().succeeds(find_own_file), "it has written its file")


def test_a_program_in_a_home_directory(site):
    install(site, {"/home/ada/site/index.html": "at home"})
    services = command("home", "[python3, -m, http.server]", "/home/ada/site")
    with Deployment(site, services, "home", works=lambda it: it.succeeds(IS_AT_HOME)):
        pass


def test_a_program_that_goes_to_the_background(site):
    nginx = "{name: web, kind: command, run: [nginx], accept_local_data: [/var/lib/nginx]}"
    error = error_of_push(site, f"services: [{nginx}]\n")
    assert "use its option for staying in the foreground" in error
