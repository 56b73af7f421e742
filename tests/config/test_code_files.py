"""An edit of what a unit, a Reactor or a script runs is a difference in code between the nodes."""

from collections import defaultdict

import pytest

from nefia.config import units
from nefia.node.settings import file_digests
from tests.config.pushed_files import code_in_tmp  # noqa: F401
from tests.config.what_runs import exec_line, loaded, script

pytestmark = pytest.mark.usefixtures("code_in_tmp")


def code(config):
    return {path: str(it) for path, it in file_digests(config).items() if it.is_code}


def differing(one, other):
    """A file that only one side names is no drift."""
    return [path for path in one if path in other and one[path] != other[path]]


@pytest.fixture
def with_unit(tmp_path, monkeypatch):
    monkeypatch.setattr(units, "DROP_INS", tmp_path)
    script(tmp_path / "a.service.d/zz-nefia.conf", "")
    shown = {
        "FragmentPath": str(script(tmp_path / "a.service", "")),
        "DropInPaths": str(script(tmp_path / "a.service.d/old.conf", "")),
        "EnvironmentFiles": f"{tmp_path}/a.env (ignore_errors=yes)/run/a.env (ignore_errors=yes)",
        "ExecStartPre": exec_line(f"{script(tmp_path / 'migrate', tmp_path / 'inner')} --all"),
        "ExecStart": exec_line(f"/usr/bin/python3 -u app.py --config={tmp_path}/app.conf"),
        "WorkingDirectory": str(tmp_path),
    }
    script(tmp_path / "app.py", "import shop", first_line="")
    script(tmp_path / "inner", "")
    (tmp_path / "app.conf").touch()
    monkeypatch.setattr(units, "show", lambda *_: [defaultdict(str, shown)])
    return loaded(
        tmp_path, services=[{"name": "a", "kind": "systemd", "accept_local_data": [], "unit": "a"}]
    )


@pytest.mark.parametrize(
    "name",
    [
        "a.service",
        "a.service.d/old.conf",
        "a.service.d/new.conf",
        "a.env",
        "migrate",
        "inner",
        "app.py",
        "app.conf",
    ],
)
def test_each_file_of_a_unit_is_code(tmp_path, with_unit, name):
    before = code(with_unit)
    script(tmp_path / name, "edited")
    assert differing(before, code(with_unit))


def test_the_gate_and_a_machines_own_values_are_no_code(tmp_path, with_unit):
    before = code(with_unit)
    script(tmp_path / "a.service.d/zz-nefia.conf", "edited")
    assert code(with_unit) == before
    assert "/run/a.env" not in before


def test_a_script_that_a_script_runs_is_code_and_a_sourced_file_is_not(tmp_path):
    inner = script(tmp_path / "inner", "")
    values = script(tmp_path / "values", "NODE=1", first_line="")
    outer = script(tmp_path / "outer", f". {values}; exec {inner}")
    config = loaded(tmp_path, services=[{"name": "a", "kind": "command", "run": [str(outer)]}])
    assert code(config).keys() == {str(outer), str(inner)}


def test_a_script_that_a_hooks_script_runs_is_code(tmp_path):
    inner = script(tmp_path / "inner", "")
    outer = script(tmp_path / "outer", f"exec {inner}")
    hook = {"name": "h", "kind": "hook", "on_promote": [str(outer)]}
    assert code(loaded(tmp_path, services=[hook])).keys() == {str(outer), str(inner)}


def test_the_script_of_a_reactor_is_code(tmp_path):
    path = str(script(tmp_path / "react", ""))
    rule = {"name": "r", "do": [{"action": "exec", "run": [path]}]}
    config = loaded(tmp_path, services=[{"name": "r", "kind": "reactor", "rules": [rule]}])
    assert code(config).keys() == {path}
