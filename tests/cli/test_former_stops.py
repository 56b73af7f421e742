"""While 0.10.0 runs, `config check` asks for the time that a database needs to save."""

import json

import pytest
from attrs import evolve

import nefia
from nefia.config import units
from nefia.config.compose.project import Part, Project
from nefia.config.schema.compose import ComposeConfig
from nefia.config.validation import compose
from nefia.config.validation.former_stops import check_stops
from tests.cli.fake_daemon import FakeDaemon, run
from tests.config.projects import node

pytestmark = pytest.mark.slow

REDIS = {"name": "redis", "kind": "systemd", "unit": "redis-server"}
DATA = {"data": ["/var/lib/redis"]}


@pytest.fixture
def check(tmp_path, monkeypatch):
    def check(keys, *, own="infinity", level=11, in_force_ms=10_000, version="0.10.0"):
        def show(pattern, *names):
            return [dict.fromkeys(names, "") | {"LoadState": "loaded", "TimeoutStopUSec": own}]

        monkeypatch.setattr(units, "show", show)
        path = tmp_path / "nefia.yaml"
        path.write_text(json.dumps({"state_dir": str(tmp_path), "services": [REDIS | keys]}))
        services = [{"name": "redis", "stop_timeout_ms": in_force_ms}]
        status = {"feature_level": level, "services": services}
        members = {"members": [{"local": True, "version": version}]}
        with FakeDaemon(tmp_path, is_exact=True, status=status, members=members):
            return run("--state-dir", str(tmp_path), "config", "check", str(path))

    return check


def test_both_keys_are_named_at_once(check):
    refusal = check({})
    assert refusal.exit_code == 2
    assert "services[0].data" in refusal.stderr
    assert "services[0].stop_timeout" in refusal.stderr
    assert "stop_timeout: 10m" in refusal.stderr
    assert "redis-cli save" in refusal.stderr


@pytest.mark.parametrize(
    ("keys", "facts", "is_asked"),
    [
        (DATA, {}, True),
        ({"shared_data": ["/var/lib/redis"]}, {"own": "1min 30s"}, True),
        (DATA, {"own": "10s"}, False),
        (DATA, {"level": 12}, False),
        ({"accept_local_data": ["/var/lib/redis"]}, {}, False),
        (DATA | {"finishes_jobs": True}, {}, False),
        (DATA | {"stop_timeout": "10s"}, {}, False),
        (DATA | {"stop_timeout": "10m"}, {"in_force_ms": 600_000}, False),
        # It is written, but not pushed.
        (DATA | {"stop_timeout": "10m"}, {}, True),
        (DATA | {"stop_timeout": "10m"}, {"version": nefia.__version__}, False),
    ],
)
def test_who_is_asked(check, keys, facts, is_asked):
    checked = check(keys, **facts)
    assert ("services[0].stop_timeout" in checked.stderr) == is_asked
    assert checked.exit_code == (2 if is_asked else 0), checked.stderr


@pytest.mark.parametrize(("grace", "is_asked"), [("10s", False), ("2m", True)])
def test_a_project_is_asked_by_its_grace_periods(tmp_path, monkeypatch, grace, is_asked):
    read = Project("shop", (), {"db": Part(stop_grace_period=grace)}, {})
    monkeypatch.setattr(compose, "recent_project", lambda service: read)
    shop = ComposeConfig(name="shop", file="/srv/compose.yaml", data=("rows",))
    config = evolve(node(tmp_path), services=(shop.with_own_limits(()),))
    assert any(check_stops({}, config)) == is_asked
