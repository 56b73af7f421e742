"""Which ends of a unit and of a container are those of a batch. The trials have the real ones."""

from datetime import UTC, datetime, timedelta

import pytest

from nefia.config.compose import engine
from nefia.services.compose.containers import Container
from nefia.services.guarded.batch_project import _has_worked
from nefia.services.worker_units import LAST_RUN, has_ended_batch

EXITED = "1"
KILLED = "2"


@pytest.mark.parametrize(
    ("result", "code", "status", "seconds", "is_batch"),
    [
        ("success", EXITED, "0", 1.2, True),
        ("start-limit-hit", EXITED, "0", 1.2, True),
        ("success", EXITED, "0", 0.9, False),
        ("start-limit-hit", EXITED, "1", 1.2, False),
        ("success", KILLED, "15", 1.2, False),
        ("timeout", EXITED, "0", 1.2, False),
        ("success", "0", "0", 0, False),  # systemd has unloaded the unit.
    ],
)
def test_a_unit(result, code, status, seconds, is_batch):
    values = (result, code, status, "0", str(round(seconds * 1e6)))
    assert has_ended_batch(dict(zip(LAST_RUN, values, strict=True))) == is_batch


@pytest.mark.parametrize(("seconds", "is_batch"), [(1.2, True), (0.9, False)])
def test_a_container(monkeypatch, seconds, is_batch):
    finished = datetime(2026, 3, 1, tzinfo=UTC) + timedelta(seconds=seconds)
    state = {"StartedAt": "2026-03-01T00:00:00.000000001Z", "FinishedAt": finished.isoformat()}
    monkeypatch.setattr(engine, "_request", lambda method, url: {"State": state})
    assert _has_worked(Container("1", "worker-1", "worker", "restarting")) == is_batch
