"""An update of the time zones reaches a schedule without a restart."""

import shutil
import zoneinfo
from pathlib import Path

import pytest

from nefia.base import timetable
from nefia.base.timetable import Timetable, read_zone_again
from nefia.node.schedules import RunPlan, next_change
from nefia.state.records import Schedule

ZONES = Path("/usr/share/zoneinfo")
MIDNIGHT = 1_800_057_600
HOUR = 3600


@pytest.fixture
def zone_file(tmp_path, monkeypatch):
    monkeypatch.setattr(timetable, "_zones", {})
    zoneinfo.reset_tzpath([tmp_path])
    yield tmp_path / "Office"
    zoneinfo.reset_tzpath()


def test_the_next_run_follows_the_new_rules(zone_file):
    job = RunPlan("report", Timetable("0 12 * * *", "Office"), 3)
    known = Schedule("report", str(job.timetable), since_s=MIDNIGHT)
    shutil.copy(ZONES / "UTC", zone_file)
    assert next_change(job, known, MIDNIGHT + 11 * HOUR) is None
    shutil.copy(ZONES / "Europe/Berlin", zone_file)
    read_zone_again("Office")
    assert next_change(job, known, MIDNIGHT + 11 * HOUR).due_s == MIDNIGHT + 11 * HOUR
    zone_file.unlink()
    read_zone_again("Office")
    assert next_change(job, known, MIDNIGHT + 11 * HOUR) is not None
