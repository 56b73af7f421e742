"""A hub that also runs Debian's HAProxy, with its file in `files:`."""

from tests.lab.daemon import PATIENT
from tests.lab.machines.nspawn import NspawnMachine
from tests.lab.manual_hub import SERVICES, ManualHub
from tests.lab.procedures import VIRTUAL_IP, append
from tests.lab.site import Site
from tests.waiting import at_leisure

HAPROXY = "etc/haproxy/haproxy.cfg"
SERVICE = f"""\
  - name: haproxy
    kind: systemd
    accept_local_data: []
    unit: haproxy
    files: [/{HAPROXY}]
    validate: [haproxy, -c, -f, /{HAPROXY}]
    reload: true
"""
FRONTEND = """
frontend site
    bind :80
    http-request return status 200 content-type text/plain string {}
"""


def add_with_haproxy(site: Site, name: str = "") -> NspawnMachine:
    """Boot a machine on which HAProxy runs with Debian's own file."""
    machine = site.add_machine(name)
    machine.type("apt-get install --yes --no-install-recommends haproxy")
    return machine


def form_with_haproxy(hub: ManualHub, page: str, more: str = "") -> list[NspawnMachine]:
    """Only the first machine's HAProxy has the page. `more` continues nefia.yaml."""
    first, *_ = [add_with_haproxy(hub.site) for _ in range(3)]
    append(first, FRONTEND.format(page), HAPROXY)
    machines = hub.form(PATIENT, SERVICES + SERVICE + more)
    await_page(hub, page)
    return machines


def served(hub: ManualHub) -> str:
    get = ("curl", "--silent", "--noproxy", "*", "--max-time", "2", f"http://{VIRTUAL_IP}/")
    return hub.remote.run(*get, check=False)


def await_page(hub: ManualHub, page: str) -> None:
    at_leisure(lambda: served(hub) == page, f"HAProxy serves {page}")
