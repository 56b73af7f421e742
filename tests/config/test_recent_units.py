"""An idle daemon does not ask systemd for all units again and again."""

import os
from collections import defaultdict

from nefia.config import units
from nefia.config.schema.services import CommandConfig
from nefia.config.validation.unfenced import command_faults


def test_systemd_is_asked_again_only_after_a_change(tmp_path, monkeypatch):
    started, wanted = tmp_path / "units", tmp_path / "multi-user.target.wants"
    asked = []
    monkeypatch.setattr(units, "STARTED", started)
    monkeypatch.setattr(units, "DROP_INS", tmp_path)
    monkeypatch.setattr(units, "KEPT_SECONDS", float("inf"))
    monkeypatch.setattr(units, "show", lambda unit, *_: asked.append(unit) or [defaultdict(str)])
    monkeypatch.setattr(units, "RELOADED", tmp_path / "absent")

    def questions(is_fresh=False):
        asked.clear()
        assert not [*command_faults([CommandConfig(name="a", run=("true",))], is_fresh=is_fresh)]
        return len(asked)

    for directory in (started, wanted):
        directory.mkdir()
        assert [questions(), questions()] == [1, 0]
        os.utime(directory, (1, 1))
        assert [questions(), questions()] == [1, 0]
    assert questions(is_fresh=True) == 1


def test_the_files_of_a_unit_are_asked_for_again_only_after_a_change(tmp_path, monkeypatch):
    asked = []
    monkeypatch.setattr(units, "STARTED", tmp_path / "absent")
    monkeypatch.setattr(units, "RELOADED", tmp_path / "run")
    monkeypatch.setattr(units, "DROP_INS", tmp_path)
    monkeypatch.setattr(units, "KEPT_SECONDS", float("inf"))
    monkeypatch.setattr(units, "show", lambda unit, *_: asked.append(unit) or [defaultdict(str)])
    (tmp_path / "a.service.d").mkdir()
    for changed in ("run", "a.service", "a.service.d/new.conf"):
        (tmp_path / changed).touch()
        asked.clear()
        for unit in ["a.service", "b.service"] * 2:
            assert [*units.files_of(unit)]
        assert asked == (["a.service", "b.service"] if changed == "run" else ["a.service"])
