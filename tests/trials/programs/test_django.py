"""Django behind gunicorn, word for word as in the services' guide."""

import pytest

from tests.lab.observer import Check
from tests.lab.procedures import PUSH, edit
from tests.manual.pages import commands, section
from tests.trials.programs.servers import (
    FINISHED,
    SLOW_SECONDS,
    Server,
    Visitor,
    go_through_all_steps,
    stops_gracefully_under_systemd,
)
from tests.trials.programs.steps import Deployment, install
from tests.waiting import at_leisure

PREPARATION, ENV_FILE, SERVICES, PUSHING, *_ = section(
    "docs/guides/services.md", "Django behind gunicorn"
)
PROJECT = {
    "/srv/shop/shop/__init__.py": "",
    "/srv/shop/shop/settings.py": """
import os

SECRET_KEY = os.environ["SECRET_KEY"]
ALLOWED_HOSTS = ["*"]
ROOT_URLCONF = "shop.urls"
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
        cause = "No module named '${DJANGO_SETTINGS_MODULE}'"
        for machine in site.machines:
            at_leisure(lambda it=machine: cause in it.ok("service", "logs", "shop"), "it is named")
    finally:
        edit(first, "shop.setings", "shop.settings", "etc/shop.env")
    first.type(PUSH)
    assert shop.leader()
