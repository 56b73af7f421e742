"""A Django and a Node.js shop on PostgreSQL, as a CI job builds them.

Each version adds a column, and its page reads that column. So it works only after its migration.
"""

import json
import shutil
import subprocess
import sys
from abc import ABC, abstractmethod
from pathlib import Path
from typing import Any

from tests.lab import trusted
from tests.lab.network import VIRTUAL_IP
from tests.manual.machines import parse
from tests.manual.pages import section

[SHOP] = parse(section("docs/guides/services.md", "A deployment")[0].text)["services"]
DATABASE = "192.0.2.20"
PORT = 8000
MISTAKES = (
    "missing dependency",
    "stops answering",
    "bad migration",
    "answers 500",
    "does not start",
    "dies soon",
    "hangs",
    "answers 500 soon",
    "migration hangs",
    "missing entry point",
)
"""What goes wrong *soon* does so some seconds after the service's first answer."""
FOUND_BY_SMOKE_TEST = ("missing dependency",)
FAILING_SQL = {
    "bad migration": "ALTER TABLE no_such_table ADD note text",
    "migration hangs": "DO 'BEGIN LOOP PERFORM pg_sleep(1); END LOOP; END'",
}


class Application(ABC):
    """`build` is the job's working directory."""

    dependency: str
    """A directory of the build, without which it does not start."""
    entry_point: str

    def __init__(self, build: Path) -> None:
        self.build = build
        self._aside = build.with_name("aside")
        self.write("env", f"DATABASE_HOST={DATABASE}\n")
        self.install_dependencies()

    @abstractmethod
    def install_dependencies(self) -> None: ...

    @abstractmethod
    def write_code(self, number: int, mistake: str) -> None: ...

    @abstractmethod
    def write_migration(self, number: int, sql: str) -> None: ...

    @abstractmethod
    def commands(self, live: Path) -> dict[str, Any]:
        """Return the keys of the service that differ from the guide's, which is for Node.js."""

    def service(self, live: Path) -> dict[str, Any]:
        """Return the guide's service, with its files at `live`."""
        paths = {"directory": str(live), "files": [str(live)], "env_file": f"{live}/env"}
        return SHOP | paths | {"migrate_timeout": "30s"} | self.commands(live)

    def make(self, number: int, mistake: str) -> None:
        """Build the version that follows the last one, and that corrects its mistake."""
        if self._aside.exists():
            self._aside.rename(self.build / self.dependency)
        if number > 1:
            self.write_migration(number - 1, _sql_of(number - 1))
        self.write_migration(number, FAILING_SQL.get(mistake, _sql_of(number)))
        self.write_code(number, mistake)
        if mistake == "missing dependency":
            (self.build / self.dependency).rename(self._aside)
        if mistake == "missing entry point":
            (self.build / self.entry_point).unlink()

    def write(self, name: str, text: str) -> None:
        path = self.build / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)


def _sql_of(number: int) -> str:
    """The second statement fails if the migration runs twice."""
    return f"CREATE TABLE IF NOT EXISTS orders (); ALTER TABLE orders ADD note{number} text"


DJANGO_SETTINGS = """\
import os

SECRET_KEY = "only for this trial"
ALLOWED_HOSTS = ["*"]
INSTALLED_APPS = ["django.contrib.contenttypes", "django.contrib.auth", "shop"]
ROOT_URLCONF = "shop.urls"
DATABASES = {
    "default": {
        "ENGINE": "django.db.backends.postgresql",
        "HOST": os.environ["DATABASE_HOST"],
        "NAME": "postgres",
        "USER": "postgres",
    }
}
"""
DJANGO_MANAGE = """\
from django.core.management import execute_from_command_line

execute_from_command_line()
"""
DJANGO_WSGI = """\
import time

from django.core.wsgi import get_wsgi_application

{mistake}
application = get_wsgi_application()
"""
DJANGO_URLS = """\
import functools, os, signal, time

from django.db import connection
from django.http import HttpResponse
from django.urls import path

first_request_at = functools.cache(time.monotonic)


def home(request):
    age = time.monotonic() - first_request_at()
    {mistake}
    with connection.cursor() as cursor:
        cursor.execute("SELECT note{number} FROM orders")
    return HttpResponse("version {number}")


urlpatterns = [path("", home)]
"""
DJANGO_MIGRATION = """\
from django.db import migrations


class Migration(migrations.Migration):
    dependencies = {earlier!r}
    operations = [migrations.RunSQL({sql!r})]
"""


class Django(Application):
    dependency = "vendor/psycopg"
    entry_point = "shop/wsgi.py"
    AT_START = {"does not start": "def application(", "hangs": "time.sleep(3600)"}  # noqa: RUF012
    IN_REQUEST = {  # noqa: RUF012
        "answers 500": "1 / 0",
        "answers 500 soon": "assert age < 7",
        "stops answering": "time.sleep(3600 if age > 3 else 0)",
        "dies soon": "if age > 3: os.killpg(0, signal.SIGKILL)",
    }

    def install_dependencies(self) -> None:
        pip = [sys.executable, "-m", "pip", "install", "--quiet", "--no-compile"]
        packages = ["django", "gunicorn", "psycopg[binary]"]
        subprocess.run([*pip, "--target", self.build / "vendor", *packages], check=True)

    def write_code(self, number: int, mistake: str) -> None:
        self.write("manage.py", DJANGO_MANAGE)
        self.write("shop/__init__.py", "")
        self.write("shop/migrations/__init__.py", "")
        self.write("shop/settings.py", DJANGO_SETTINGS)
        self.write("shop/wsgi.py", DJANGO_WSGI.format(mistake=self.AT_START.get(mistake, "")))
        in_request = self.IN_REQUEST.get(mistake, "")
        self.write("shop/urls.py", DJANGO_URLS.format(number=number, mistake=in_request))

    def write_migration(self, number: int, sql: str) -> None:
        earlier = [("shop", f"{number - 1:04}_note")] if number > 1 else []
        text = DJANGO_MIGRATION.format(earlier=earlier, sql=sql)
        self.write(f"shop/migrations/{number:04}_note.py", text)

    def commands(self, live: Path) -> dict[str, Any]:
        python = [*trusted.command_line(sys.executable), "-S"]  # It sees only what is in `vendor`.
        options = ["--bind", f"{VIRTUAL_IP}:{PORT}", "--no-control-socket"]
        return {
            "run": [*python, "-m", "gunicorn", *options, "shop.wsgi"],
            "validate": [*python, "manage.py", "check"],
            "migrate": [*python, "manage.py", "migrate", "--noinput"],
            "env": {"PYTHONPATH": f"{live}/vendor", "DJANGO_SETTINGS_MODULE": "shop.settings"},
        }


KNEXFILE = """\
module.exports = {
  client: "pg",
  connection: { host: process.env.DATABASE_HOST, user: "postgres", database: "postgres" },
};
"""
EXPRESS_APP = """\
const express = require("express");
const knex = require("knex")(require("./knexfile"));

let firstRequestAt;
const app = express();
app.get("/", async (request, response) => {{
  firstRequestAt ??= performance.now();
  const age = (performance.now() - firstRequestAt) / 1000;
  {in_request}
  await knex("orders").select("note{number}");
  response.send("version {number}");
}});
module.exports = app;
"""
EXPRESS_SERVER = """\
{at_start}
require("./app").listen({port}, "{address}");
"""


class Express(Application):
    dependency = "node_modules/body-parser"
    entry_point = "server.js"
    AT_START = {  # noqa: RUF012
        "does not start": "function (",
        "hangs": "Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0);",
    }
    IN_REQUEST = {  # noqa: RUF012
        "answers 500": "null.price;",
        "answers 500 soon": "if (age > 7) null.price;",
        "stops answering": "if (age > 3) return;",
        "dies soon": "if (age > 3) process.exit(1);",
    }

    def install_dependencies(self) -> None:
        self.write("package.json", json.dumps({"scripts": {"start": "node server.js"}}))
        npm = ["npm", "install", "--silent", "--no-audit", "--ignore-scripts"]
        subprocess.run([*npm, "express", "knex", "pg"], cwd=self.build, check=True)

    def write_code(self, number: int, mistake: str) -> None:
        self.write("knexfile.js", KNEXFILE)
        in_request = self.IN_REQUEST.get(mistake, "")
        self.write("app.js", EXPRESS_APP.format(in_request=in_request, number=number))
        at_start = self.AT_START.get(mistake, "")
        code = EXPRESS_SERVER.format(at_start=at_start, address=VIRTUAL_IP, port=PORT)
        self.write("server.js", code)

    def write_migration(self, number: int, sql: str) -> None:
        text = f"exports.up = (knex) => knex.raw({json.dumps(sql)});\nexports.down = () => {{}};\n"
        self.write(f"migrations/{number:04}_note.js", text)

    def commands(self, live: Path) -> dict[str, Any]:
        node = shutil.which("node")
        assert node
        return {"env": {"PATH": trusted.search_path(f"{Path(node).parent}:/usr/bin:/bin")}}
