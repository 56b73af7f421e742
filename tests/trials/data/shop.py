"""Django with SQLite and uploads, as docs/guides/data.md deploys it, and a customer who counts."""

import re
import subprocess
import threading
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from http.client import HTTPException
from urllib.request import ProxyHandler, build_opener

from tests.lab.machines.images import scratch
from tests.lab.machines.nspawn import NspawnMachine
from tests.lab.procedures import YAML, form_cluster, own_config
from tests.lab.site import Site
from tests.manual.pages import section
from tests.opened import Opened
from tests.trials.programs.image import VENV
from tests.trials.programs.steps import set_services
from tests.waiting import at_leisure, repeating

PAGE = "docs/guides/data.md"
PINNED = section(PAGE, "Data on one machine")
[MOVE] = section(PAGE, "Move the data")
[CHANGE] = section(PAGE, "Change the directory")
[ACCEPT_LOSS] = section(PAGE, "When the data is lost")
SHARED = section(PAGE, "A share")
MOUNT = "mount --bind /export /var/nas"
MOVE_SECONDS = 120
PROJECT = {
    "srv/shop/shop/__init__.py": "",
    "srv/shop/shop/settings.py": """
SECRET_KEY = "secret"
ALLOWED_HOSTS = ["*"]
ROOT_URLCONF = "shop.urls"
DATABASE = {"ENGINE": "django.db.backends.sqlite3", "NAME": "/var/lib/shop/db.sqlite3"}
DATABASES = {"default": DATABASE}
""",
    "srv/shop/shop/wsgi.py": """
import os

from django.core.wsgi import get_wsgi_application

os.environ["DJANGO_SETTINGS_MODULE"] = "shop.settings"
application = get_wsgi_application()
""",
    "srv/shop/shop/urls.py": """
import os
import tempfile

from django.db import connection
from django.http import HttpResponse
from django.urls import path


def order(request):
    with connection.cursor() as cursor:
        cursor.execute("create table if not exists orders (number integer primary key)")
        cursor.execute("insert into orders default values")
        return HttpResponse(str(cursor.lastrowid))


def upload(request):
    os.close(tempfile.mkstemp(dir="/var/nas/uploads")[0])
    return HttpResponse(str(len([it for it in os.listdir("/var/nas/uploads") if it[0] != "."])))


urlpatterns = [path("order", order), path("upload", upload)]
""",
}
"""Each request stores one more thing, and answers with their number."""


class Server(NspawnMachine):
    """It has the directory `share` at /export, from where its fstab mounts it."""

    def __init__(self, place, image, share):
        super().__init__(place, image)
        self.options = (*self.options, f"--bind={share}:/export")


def prepare(machine):
    """Each machine gets empty directories, on which a wrong start would seem to work."""
    for path, text in PROJECT.items():
        machine.write(path, text)
    machine.write("etc/fstab", "/export /var/nas none bind 0 0\n")
    machine.type(f"useradd --system shop && ln -s {VENV} /srv/shop/venv")
    machine.type(f"{PINNED[0].text}{SHARED[0].text}{MOUNT}")


@contextmanager
def shop_site(image, timeouts):
    """Three machines with the shop's code and the share, in a cluster without services."""
    with scratch() as directory:
        share = directory / "share"
        share.mkdir()
        with Site(directory, partial(Server, image=image, share=share)) as site:
            for machine in site.machines:
                prepare(machine)
            site.machines[0].write(YAML, own_config(site.machines[0], timeouts))
            form_cluster(*site.machines)
            site.healthy()
            yield site


def type_block(machine, block):
    """Paste the block into a shell. A push is confirmed, as its reader would do."""
    machine.type("set -e\n" + block.text.replace("config push", "config push --yes"))


def deploy(machine, *sections):
    for directory, *_ in sections:
        type_block(machine, directory)
    services = "".join(each[1].text.removeprefix("services:\n") for each in sections)
    set_services(machine, f"services:\n{services}")
    type_block(machine, sections[0][2])


def move(source, target):
    """Follow the guide. The machines have no SSH, so its rsync runs outside, on their roots."""
    stop, copy, *rest = (line.strip(" &") for line in MOVE.text.splitlines())
    target.type(stop)
    *rsync, origin, destination = copy.split()
    origin = origin.partition(":")[2]
    subprocess.run([*rsync, f"{source.root}{origin}", f"{target.root}{destination}"], check=True)
    target.type(" && ".join(rest))


def pasted(told, beginning):
    """Return the command with this beginning that ends a line of nefia's output."""
    return re.findall(rf"(?m)\b({beginning}.*?)\.?$", told)[-1]


class Customer(Opened):
    """Asks every machine without a pause. A number that does not rise shows lost data."""

    def __init__(self, site, port, path):
        self.highest = 0
        self.answers = 0
        self.served_by = None
        self.losses = []
        """The number of things that were missing, each time that some were."""
        self.paused = threading.Lock()
        self._site = site
        self._ending = f":{port}/{path}"
        self._host = site.add_host(port - 7900)
        self._opener = build_opener(ProxyHandler({}))

    def open(self, stack: ExitStack) -> None:
        stack.enter_context(repeating(lambda: self._host.call(self._ask_all), 0.05))

    def _ask_all(self):
        for machine in self._site.powered:
            url = f"http://{machine.ip}{self._ending}"
            with self.paused, suppress(OSError, HTTPException, ValueError):
                with self._opener.open(url, timeout=2) as answer:
                    number = int(answer.read())
                if number <= self.highest:
                    self.losses.append(self.highest - number + 1)
                self.highest = number
                self.served_by = machine
                self.answers += 1

    def await_service(self, by=None):
        """Wait for a few more answers, and return the machine that gives them."""
        enough = self.answers + 3

        def is_served():
            return self.answers >= enough and by in (None, self.served_by)

        at_leisure(is_served, f"the customer is served by {by or 'any machine'}", MOVE_SECONDS)
        return self.served_by
