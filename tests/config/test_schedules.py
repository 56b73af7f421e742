"""The keys of a scheduled job."""

import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

from nefia.base.errors import InvalidConfiguration
from nefia.base.text import InvalidValue
from nefia.base.timetable import Timetable, checked_cron
from nefia.config.loader import load as load_file
from nefia.config.queue_worker import job_seconds
from nefia.config.schema.grants import grants_of

JOB = {"name": "backup", "kind": "command", "run": ["true"], "schedule": "30 4 * * *"}
OTHER = {"name": "other", "kind": "command", "run": ["true"]}
WORK = ["nefia", "queue", "work"]


@pytest.fixture
def load(tmp_path):
    def load(*services, **keys):
        path = tmp_path / "nefia.yaml"
        path.write_text(json.dumps({"state_dir": str(tmp_path), "services": services, **keys}))
        return load_file(path, state_dir=None, environ={}, is_root=False).services

    return load


def test_a_scheduled_job_is_a_worker_of_its_own_queue(load):
    [job] = load(JOB | {"schedule": "@daily", "zone": "Europe/Berlin"})
    assert job.cron == ("0 0 * * *", "Europe/Berlin", 3, False)
    assert load(JOB | {"max_attempts": 3})[0].cron.repeats_failures
    assert job.is_worker
    assert job_seconds(job) == 600
    assert grants_of(job).queues == ("backup",)


@pytest.mark.parametrize(
    ("key", "value"),
    [
        ("schedule", "30 4 * *"),
        ("schedule", "0 30 4 * * *"),
        ("schedule", "30 24 * * *"),
        ("schedule", "0 0 30 2 *"),
        ("schedule", "0 0 */31 2 1#5"),
        ("schedule", "@reboot"),
        ("schedule", 5),
        ("zone", "Berlin"),
        ("zone", "Europe"),
        ("zone", "localtime"),
        ("zone", "../../etc/passwd"),
        ("zone", ""),
        ("stop_signal", "USR1"),
        ("run", [*WORK, "--queue", "q", "--", "true"]),
    ],
)
def test_a_mistake_names_its_key(load, key, value):
    with pytest.raises(InvalidConfiguration, match=rf"services\[0\]\.{key}"):
        load(JOB | {key: value})


@pytest.mark.parametrize(
    "keys", [{"zone": "Asia/Tokyo"}, {"time_limit": "2h"}, {"max_attempts": 1}]
)
def test_its_other_keys_need_a_schedule(load, keys):
    with pytest.raises(InvalidConfiguration, match=rf"services\[0\]\.{next(iter(keys))}"):
        load(OTHER | keys)


@pytest.mark.parametrize(
    "keys",
    [
        {"queues": ["backup"]},
        {"run": [*WORK, "--queue", "backup", "--", "true"]},
        {"run": [*WORK, "--queue=backup", "--", "true"]},
    ],
)
def test_no_other_worker_may_have_its_queue(load, keys):
    with pytest.raises(InvalidConfiguration, match="rename the service"):
        load(JOB, OTHER | keys)


def test_nor_may_the_workers_socket(load):
    with pytest.raises(InvalidConfiguration, match=r"worker_socket\.claim"):
        load(JOB, worker_socket={"claim": ["backup"]})


FIELD = st.lists(st.sampled_from([*"*/,-#LW0125²", "31", "MON"]), min_size=1, max_size=4)


@given(st.lists(st.just("*") | FIELD.map("".join), min_size=5, max_size=5))
def test_any_expression_is_refused_or_has_times(fields):
    try:
        cron = checked_cron(" ".join(fields))
    except InvalidValue:
        return
    assert next(Timetable(cron, "Europe/Berlin").after(1_800_000_000)) > 1_800_000_000
