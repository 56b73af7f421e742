"""A worker's jobs get the longest `stop_timeout` by default, and everything shipped allows it."""

import json
import re
from pathlib import Path

import pytest

from nefia.base.text import parse_duration
from nefia.config.diff import differing
from nefia.config.loader import load_unchecked
from nefia.config.queue_worker import planned_stop_seconds
from nefia.daemon.daemon import STOP_SECONDS
from nefia.node.settings import config_digests

ROOT = Path(__file__).parents[2]
QUEUE_WORK = {"kind": "command", "run": ["nefia", "queue", "work", "--queue=q", "--", "true"]}
COMMAND = {"kind": "command", "run": ["true"]}
UNIT = {"kind": "systemd", "accept_local_data": [], "unit": "jobs.service"}
PROJECT = {"kind": "compose", "accept_local_data": [], "file": "/srv/jobs/compose.yaml"}
DECLARED = {"finishes_jobs": True}
WORKERS = [
    (QUEUE_WORK, "10s"),
    (COMMAND | DECLARED, "10s"),
    (UNIT | DECLARED, "10s"),
    (PROJECT | DECLARED, "1m"),
]
"""Each with its default in 0.9.0."""


@pytest.fixture
def load(tmp_path):
    def load(service, **keys):
        path = tmp_path / "nefia.yaml"
        services = [{"name": "jobs"} | service | keys]
        path.write_text(json.dumps({"state_dir": str(tmp_path), "services": services}))
        return load_unchecked(path, state_dir=None, environ={}, is_root=False)

    return load


@pytest.mark.parametrize(("worker", "former"), WORKERS)
def test_a_worker_has_ten_minutes_unless_it_names_a_time(load, worker, former):
    assert load(worker).services[0].stop_timeout == 600
    assert load(worker, stop_timeout=former).services[0].stop_timeout == parse_duration(former)


@pytest.mark.parametrize(("service", "seconds"), [(COMMAND, 10), (UNIT, 10), (PROJECT, 60)])
def test_other_services_keep_their_default(load, service, seconds):
    assert load(service).services[0].stop_timeout == seconds


@pytest.mark.parametrize(("worker", "former"), WORKERS)
def test_the_default_differs_from_the_former_one_only_under_a_new_key(load, worker, former):
    """A member of 0.9.0 overlooks a key that it does not have."""
    default = config_digests(load(worker))
    named = config_digests(load(worker, stop_timeout=former))
    assert differing(default, named) == ["services[0].stop_timeout is the workers'"]


@pytest.mark.parametrize(
    ("path", "pattern"),
    [
        ("compose.yaml", r"stop_grace_period: (\d+m)"),
        ("packaging/nefia.service", r"\nTimeoutStopSec=(\d+m)in"),
    ],
)
def test_the_shipped_files_let_the_jobs_finish(load, path, pattern):
    needed = planned_stop_seconds(load(QUEUE_WORK).services[0]) + 2 * STOP_SECONDS
    assert parse_duration(re.search(pattern, (ROOT / path).read_text())[1]) > needed
