"""The keys of a scheduled job."""

import json
from types import SimpleNamespace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from nefia.base.errors import InvalidConfiguration
from nefia.base.text import InvalidValue
from nefia.base.timetable import Timetable, checked_cron
from nefia.config.loader import load as load_file
from nefia.config.push.bare_operators import require_no_bare_operator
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


@pytest.mark.parametrize(
    ("written", "read"),
    [
        ("@midnight", "0 0 * * *"),
        ("@annually", "0 0 1 1 *"),
        ("0 7 * * fri-sun", "0 7 * * FRI-7"),
        ("0 7 * * 1,5-0", "0 7 * * 1,5-7"),
        ("0 12,22-2 * * *", "0 12 * * *"),
        ("0 0 31 2 mon", "0 0 * 2 mon"),
        (" ".join([",".join(map(str, range(n))) for n in (60, 24)]) + " * * *", None),
        ("27 03 L Jan-Mar Sun", None),
    ],
)
def test_the_spellings_of_cron(written, read):
    assert checked_cron(written) == (read or written)


def test_a_range_that_would_never_run_is_refused():
    with pytest.raises(InvalidValue, match="22-2"):
        checked_cron("0 22-2 * * *")


def test_a_push_refuses_a_new_bare_operator_and_gives_the_form_with_a_shell(load):
    def config(*run):
        return SimpleNamespace(services=load(JOB | {"run": run}))

    copied = config("true", "a b", "&&", "echo", "done")
    with pytest.raises(InvalidConfiguration) as refusal:
        require_no_bare_operator(copied, running=config("true"))
    assert refusal.value.hint == """write run: [sh, -c, "true 'a b' && echo done"]"""
    require_no_bare_operator(copied, running=copied)
    require_no_bare_operator(config("env", "ssh", "db", "dump", "||", "true"), running=copied)
