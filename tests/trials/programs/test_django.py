"""Django, and the programs around it, word for word as in their guide."""

import pytest

from tests.lab.observer import Check
from tests.lab.procedures import PUSH, YAML, edit, lead_with
from tests.manual.pages import commands, section
from tests.trials.programs.servers import (
    FINISHED,
    SLOW_SECONDS,
    Server,
    Visitor,
    go_through_all_steps,
    stops_gracefully_under_systemd,
)
from tests.trials.programs.steps import Deployment, install, set_services
from tests.waiting import at_leisure

PREPARATION, ENV_FILE, SERVICES, PUSHING, *_ = section(
    "docs/guides/django.md", "Django behind gunicorn"
)
DATA_KEYS, ACCEPTING = section("docs/guides/django.md", "Django with SQLite and uploads")
[OTHERS] = section("docs/guides/django.md", "Celery, nginx, Redis and Node.js")
PROJECT = {
    "/srv/shop/manage.py": """
from django.core.management import execute_from_command_line

execute_from_command_line()
""",
    "/srv/shop/shop/__init__.py": "",
    "/srv/shop/shop/settings.py": """
import os

SECRET_KEY = os.environ["SECRET_KEY"]
ALLOWED_HOSTS = ["*"]
ROOT_URLCONF = "shop.urls"
INSTALLED_APPS = ["django.contrib.sessions"]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}}
""",
    "/srv/shop/shop/wsgi.py": """
from django.core.wsgi import get_wsgi_application

application = get_wsgi_application()
""",
    "/srv/shop/shop/urls.py": f"""
import getpass
import time

from django.conf import settings
from django.http import HttpResponse, StreamingHttpResponse
from django.urls import path


def parts():
    yield "begun "
    time.sleep({SLOW_SECONDS})
    yield "{FINISHED}"


def tell_secret(request):
    print("the key is", settings.SECRET_KEY)
    return HttpResponse(settings.SECRET_KEY)


urlpatterns = [
    path("", lambda request: HttpResponse(getpass.getuser())),
    path("slow", lambda request: StreamingHttpResponse(parts())),
    path("secret", tell_secret),
]
""",
}
"""The reader's own project, which is all that the guide takes for granted."""
DJANGO = Server(
    name="shop",
    port=8000,
    services=SERVICES.text,
    own_unit="""[Service]
Type=notify
User=shop
WorkingDirectory=/srv/shop
EnvironmentFile=/etc/shop.env
ExecStart=/srv/shop/venv/bin/gunicorn --bind 0.0.0.0:8000 shop.wsgi
KillMode=mixed
""",
    files=PROJECT,
    commands=[command for command, _ in commands(PREPARATION)],
    farewell="Shutting down: Master",
)
SECRET = "a long and random text"
WITH_DATA = {
    "/srv/shop/shop/settings.py": PROJECT["/srv/shop/shop/settings.py"]
    + """
DATABASES["default"]["NAME"] = "/var/lib/shop/db.sqlite3"
MEDIA_ROOT = "/var/lib/shop/media"
""",
    "/srv/shop/shop/urls.py": """
import subprocess

from django.contrib.sessions.backends.db import SessionStore
from django.contrib.sessions.models import Session
from django.core.files.base import ContentFile
from django.core.files.storage import default_storage
from django.http import HttpResponse
from django.urls import path


def order(request):
    default_storage.save("photo", ContentFile(request.body))
    SessionStore().create()
    return HttpResponse(Session.objects.count())


urlpatterns = [
    path("order", order),
    path("groups", lambda request: HttpResponse(subprocess.check_output(["id", "-Gn"]))),
]
""",
    "/srv/shop/shop/celery.py": """
from pathlib import Path

from celery import Celery

app = Celery(broker="redis://127.0.0.1")
app.conf.beat_schedule = {"report": {"task": "report", "schedule": 1}}


@app.task(name="report")
def report():
    Path("/var/lib/shop/report").touch()
""",
    "/srv/node/package.json": '{"scripts": {"start": "node server.js"}}',
    "/srv/node/server.js": 'require("express")().use((_, it) => it.send("node")).listen(3000);',
    "/etc/nginx/sites-available/default": """server {
    listen 80;
    location / { proxy_pass http://192.0.2.10:8000; }
    location /node { proxy_pass http://127.0.0.1:3000; }
    location /media { root /var/lib/shop; }
}""",
}
"""The same project with a database, uploads, a periodic task and a web server in front."""
PHOTO_BYTES = 200_000
"""nginx buffers so large a request in a file."""


@pytest.fixture(scope="module")
def visitor(site, outside):
    install(site, DJANGO.files, DJANGO.commands)
    site.machines[0].write("etc/shop.env", ENV_FILE.text).chmod(0o600)
    return Visitor(outside, DJANGO.port)


@pytest.fixture
def shop(site, visitor):
    assert next(commands(PUSHING))[0].startswith("nefia config push")
    with Deployment(site, DJANGO.services, "shop", works=lambda _: visitor.get("/")) as deployed:
        yield deployed


def test_gunicorn_finishes_a_request_under_systemd(site, visitor):
    assert stops_gracefully_under_systemd(DJANGO, site.machines[0], visitor)


def test_the_example_goes_through_all_steps(site, shop, visitor):
    assert site.machines[0].ok("config", "check").count("\n") == 2, "it has nothing to note"
    assert visitor.get("/") == "shop"
    go_through_all_steps(shop, DJANGO, visitor)

    assert visitor.get("/secret") == SECRET
    at_leisure(lambda: "the key is ${SECRET_KEY}" in shop.last_lines(), "the secret is masked")
    logs = "".join(machine.log_text for machine in site.machines)
    assert SECRET not in logs
    assert "Read-only file system" not in logs


def test_a_typing_error_in_the_file_is_found_from_every_machine(site, shop):
    site.observer.waive(Check.TRACEBACK, because="Django prints one")
    first = site.machines[0]
    edit(first, "shop.settings", "shop.setings", "etc/shop.env")
    try:
        first.type(PUSH, fails=True)
        cause = "No module named 'shop.setings'"
        for machine in site.machines:
            at_leisure(lambda it=machine: cause in it.ok("service", "logs", "shop"), "it is named")
    finally:
        edit(first, "shop.setings", "shop.settings", "etc/shop.env")
    first.type(PUSH)
    assert shop.leader()


def test_a_shop_with_local_data_and_the_programs_around_it(site, outside, visitor):
    site.observer.waive(Check.TRACEBACK, because="Django prints one")
    holder = site.machines[0]
    prepare = ["/srv/shop/venv/bin/pip install 'celery[redis]'", "usermod -aG adm shop"]
    install(site, WITH_DATA, prepare)
    accept, push = (command for command, _ in commands(ACCEPTING))
    lead_with(site, holder)

    set_services(holder, SERVICES.text)
    refusal = holder.type(PUSH, fails=True)
    assert "unable to open database file" in refusal
    assert "data, shared_data or accept_local_data" in refusal
    assert "ReadWritePaths" not in refusal

    set_services(holder, SERVICES.text + DATA_KEYS.text + OTHERS.text.removeprefix("services:\n"))
    assert "/var/lib/shop" in (holder.root / YAML).read_text()
    holder.type(accept)
    holder.type(f"{push} --yes")
    front = Visitor(outside, 80)

    def orders_after_one_more():
        at_leisure(lambda: holder.runs_services() and front.get("/node") == "node", "all run", 180)
        holder.type("rm -f /var/lib/shop/report")
        at_leisure((holder.root / "var/lib/shop/report").exists, "beat's task has run")
        assert holder.type("redis-cli save").strip() == "OK"
        post = "curl -s --data-binary @- http://192.0.2.10/order"
        return outside.run(f"head -c {PHOTO_BYTES} /dev/zero | {post}")

    assert orders_after_one_more() == "1"
    assert len(front.get("/media/photo")) == PHOTO_BYTES
    assert front.get("/groups").split() == ["shop", "adm"]
    holder.type("redis-cli set kept yes")

    holder.reboot()
    assert orders_after_one_more() == "2"
    assert holder.type("redis-cli get kept").strip() == "yes"
    assert "Permission denied" not in holder.type("cat /var/log/nginx/error.log")
    site.healthy()
