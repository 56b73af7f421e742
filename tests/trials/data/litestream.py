"""The shop with SQLite and Litestream, by the manual's recipe or by that of 0.10.0."""

import shutil
from contextlib import ExitStack, contextmanager

from tests.lab import faults
from tests.lab.procedures import PUSH, append, edit
from tests.manual.pages import blocks
from tests.trials.data.shop import MOVE_SECONDS, Customer, type_block
from tests.trials.programs.steps import set_services
from tests.waiting import at_leisure

PAGE = "docs/guides/litestream.md"
DIRECTORIES, SETTINGS, BEFORE, WITH, SERVICES, FIRST_START = blocks(PAGE)
TOP = "/var/lib/shop-sqlite"
DATABASE = f"{TOP}/db/db.sqlite3"
GUNICORN = "/srv/shop/venv/bin/gunicorn"
PYTHON = "/srv/shop/venv/bin/python"
EXIT_STATUS = "/srv/shop/exit-status"
NOTED = f"{TOP}/noted"
FILES = {
    "srv/shop/manage.py": """
import os

from django.core.management import execute_from_command_line

os.environ["DJANGO_SETTINGS_MODULE"] = "shop.settings"
execute_from_command_line()
""",
    "srv/shop/gunicorn": f"""#!/bin/sh
# A JVM exits with 143 after SIGTERM, and so does this if the file says so.
trap 'kill $!; wait; exit $(cat {EXIT_STATUS})' TERM
{GUNICORN} "$@" &
wait
""",
    EXIT_STATUS.lstrip("/"): "0",
    "srv/shop/notes.py": f"""
import sqlite3, time, uuid

database = sqlite3.connect("{DATABASE}", autocommit=True)
database.execute("create table if not exists notes (text)")
while True:
    note = uuid.uuid4().hex
    database.execute("insert into notes values (?)", [note])
    with open("{NOTED}", "a") as noted:
        print(note, file=noted)
    time.sleep(0.1)
""",
}
"""`notes.py` keeps its connection open, and lists in a local file what it has committed."""
NOTES = f"""\
  - name: notes
    kind: command
    run: [/usr/local/bin/with-litestream, {PYTHON}, /srv/shop/notes.py]
    user: shop
    shared_data: [/var/nas/replica]
    accept_local_data: [{TOP}]
"""

OLD_SCRIPT = f"""#!/bin/sh
set -eu
top={TOP}
rm -rf $top/new
litestream restore -o $top/new/db.sqlite3 $top/db/db.sqlite3
if [ -d $top/db ]; then rm -rf $top/old; mv $top/db $top/old; fi
mv $top/new $top/db
exec litestream replicate -exec "$1"
"""
OLD_SERVICES = f"""\
services:
  - name: shop
    kind: command
    before_start: [{PYTHON}, manage.py, migrate, --noinput]
    run: [/usr/local/bin/with-litestream, "{GUNICORN} --bind 0.0.0.0:8000 shop.wsgi"]
    directory: /srv/shop
    user: shop
    files: [/etc/litestream.yml, /usr/local/bin/with-litestream]
    shared_data: [/var/nas/replica]
    accept_local_data: [{TOP}]
    check: [litestream, sync, -wait, -socket, {TOP}/litestream.sock, {DATABASE}]
    check_tcp: "127.0.0.1:8000"
    start_timeout: 1m
    stop_timeout: 40s
  - name: notes
    kind: command
    run: [{PYTHON}, /srv/shop/notes.py]
    user: shop
    accept_local_data: [{TOP}]
    requires: []
"""
"""With `requires: []`, the notes run on through a restart of the shop, as they did in 0.10.0."""


class Shop:
    """It begins with `paste_recipe` or `paste_old_recipe`."""

    def __init__(self, site, litestream):
        self.site = site
        for machine in site.machines:
            shutil.copy(litestream, machine.root / "usr/local/bin")
            for path, text in FILES.items():
                machine.write(path, text)
            edit(machine, "/var/lib/shop/db.sqlite3", DATABASE, "srv/shop/shop/settings.py")
            apps = 'INSTALLED_APPS = ["django.contrib.sessions"]\n'
            append(machine, apps, "srv/shop/shop/settings.py")
            type_block(machine, DIRECTORIES)
        self.customer = site.add(Customer(site, 8000, "order"))

    def paste_recipe(self):
        scripts = {"before-litestream": BEFORE.text, "with-litestream": WITH.text}
        self._deploy(scripts, SERVICES.text + NOTES)

    def paste_old_recipe(self):
        self._deploy({"with-litestream": OLD_SCRIPT}, OLD_SERVICES)

    def _deploy(self, scripts, services):
        machine = self.site.leader()
        machine.write("etc/litestream.yml", SETTINGS.text)
        for name, text in {"before-litestream": "", **scripts}.items():
            machine.write(f"usr/local/bin/{name}", text).chmod(0o644)
        set_services(machine, services.replace(GUNICORN, "/srv/shop/gunicorn"))
        type_block(machine, FIRST_START)
        self.serving()

    def push(self, old, new):
        edit(leader := self.serving(), old, new)
        leader.type(PUSH)

    def serving(self):
        """Wait until all services run and the customer is served, and return the machine."""
        return self.customer.await_service(by=self.site.serving())

    def await_standbys(self):
        """Wait until each machine could lead, and return the leader.

        Unlike `Site.healthy`, this does not wait out the warnings about an earlier scene's faults.
        """

        def could_lead():
            answer = self.site.cluster.wait_healthy().ask("members")
            return answer and all(it["fitness"] != "unfit" for it in answer["members"])

        at_leisure(could_lead, "all could lead", MOVE_SECONDS)
        return self.serving()

    def begin_to_count(self):
        """Forget what earlier scenes have lost, and return the leader."""
        leader = self.await_standbys()
        self.customer.losses.clear()
        self._earlier_notes = self._noted()
        return leader

    def _noted(self):
        files = (machine.root / NOTED.lstrip("/") for machine in self.site.machines)
        return {note for file in files if file.exists() for note in file.read_text().split()}

    def await_notes(self):
        enough = len(self._noted()) + 5
        at_leisure(lambda: len(self._noted()) >= enough, "more notes are written")

    def lost_notes(self):
        noted = self._noted() - self._earlier_notes
        assert noted
        return noted - set(self.query("select text from notes"))

    def query(self, sql):
        sqlite = ("runuser", "-u", "shop", "--", "sqlite3", "-cmd", ".timeout 10000", DATABASE)
        return self.site.leader().run(*sqlite, sql).stdout.split()

    def switch_over(self, to=None):
        leader = self.await_standbys()
        to = to or self.site.others(leader)[0]
        leader.type(f"nefia cluster transfer-leader --to {to}")
        assert self.serving() is to

    @contextmanager
    def only_on(self, machine):
        """The services return to this machine after any fault."""
        with ExitStack() as drains:
            for other in self.site.others(machine):
                drains.enter_context(faults.drain(other))
            yield
