"""Which services restart when the `files` of another service change."""

import pytest

from nefia.config.schema.services import CommandConfig, HookConfig
from nefia.config.service_graph import graph_of

WEB = CommandConfig(name="web", run=("gunicorn",), files=("/opt/my shop", "/srv/app/src"))


@pytest.mark.parametrize(
    ("keys", "used"),
    [
        ({}, []),
        ({"directory": "/opt/my shop"}, ["/opt/my shop"]),
        ({"directory": "/srv/app/src/jobs"}, ["/srv/app/src"]),
        ({"directory": "/srv/app"}, ["/srv/app/src"]),
        ({"directory": "/srv/app/src2"}, []),
        ({"directory": "/"}, []),
        ({"run": ("python3", "/opt/my shop/worker.py")}, ["/opt/my shop"]),
        ({"run": ("sh", "-c", "cd /srv/app/src; exec ./worker")}, ["/srv/app/src"]),
        ({"run": ("worker", "--config=/srv/app/src/worker.ini")}, ["/srv/app/src"]),
        ({"run": ("worker", "/backup/srv/app/src")}, []),
        ({"env": (("PYTHONPATH", "/usr/lib:/srv/app/src"),)}, ["/srv/app/src"]),
        ({"check": ("/srv/app/src/check",)}, []),
        ({"files": ("/etc/worker.ini",)}, ["/etc/worker.ini"]),
    ],
)
def test_a_command_uses_the_files_in_which_it_works(keys, used):
    worker = CommandConfig(**{"name": "worker", "run": ("celery",)} | keys)
    assert graph_of([WEB, worker]).files_used_by(worker) == used


def test_a_hook_uses_the_files_that_it_runs():
    migrate = HookConfig(name="migrate", on_promote=("/srv/app/src/manage.py", "migrate"))
    assert graph_of([migrate, WEB]).files_used_by(migrate) == ["/srv/app/src"]
