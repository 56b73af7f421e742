"""Settings with which a service would run on two nodes are invalid."""

import pytest

from nefia.base.errors import InvalidConfiguration
from tests.cli.fake_daemon import run
from tests.config.what_runs import loaded

IDENTITY = {"node_id": "n1", "bind_addr": "127.0.0.1:9700", "advertise_addr": "127.0.0.1:9700"}


@pytest.mark.parametrize("section", [IDENTITY, {"may_lead": False}, {"raft": {"max_pool": 2}}])
def test_a_cluster_section_needs_enabled(tmp_path, section):
    with pytest.raises(InvalidConfiguration, match=r"cluster\.enabled: is missing"):
        loaded(tmp_path, cluster=section)
    assert not loaded(tmp_path, cluster=section | {"enabled": False}).cluster.enabled


@pytest.mark.parametrize("values", [{}, {"cluster": None}, {"cluster": {}}])
def test_a_machine_that_was_never_a_member_runs_alone(tmp_path, values):
    (tmp_path / "single" / "raft.db").mkdir(parents=True)
    (tmp_path / "cluster" / "lost+found").mkdir(parents=True)
    assert not loaded(tmp_path, **values).cluster.enabled


@pytest.mark.parametrize("values", [{}, {"cluster": None}])
def test_a_member_runs_alone_only_if_its_file_says_so(tmp_path, values):
    loaded(tmp_path, cluster=IDENTITY | {"enabled": True})
    options = ("--config", str(tmp_path / "nefia.yaml"), "--state-dir", str(tmp_path))
    assert run("cluster", "init", *options).exit_code == 0

    with pytest.raises(InvalidConfiguration, match="has been a member of a cluster"):
        loaded(tmp_path, **values)
    assert not loaded(tmp_path, cluster={"enabled": False}).cluster.enabled


def test_a_member_is_known_although_its_data_dir_went_with_the_section(tmp_path):
    (tmp_path / "members.json").write_text('{"n2": "10.0.0.2:9700"}')
    with pytest.raises(InvalidConfiguration, match="has been a member of a cluster"):
        loaded(tmp_path)


@pytest.fixture
def installed(tmp_path, monkeypatch):
    for name in ("systemd-run", "sh", "nice", "ssh"):
        (tmp_path / name).touch(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))


@pytest.mark.usefixtures("installed")
@pytest.mark.parametrize(
    "argv",
    [
        ["systemd-run", "--wait", "--pipe", "--collect", "chroot", "/srv/jail", "/bin/server"],
        ["/usr/bin/systemd-run", "--scope", "server"],
        ["nice", "-n", "5", "systemd-run", "--wait", "server"],
        ["sh", "-c", "cd /srv && exec systemd-run --wait server"],
    ],
)
def test_a_command_cannot_leave_the_fence_by_systemd_run(tmp_path, argv):
    with pytest.raises(InvalidConfiguration, match=r"run: runs systemd-run.*kind: systemd"):
        loaded(tmp_path, services=[{"name": "a", "kind": "command", "run": argv}])


@pytest.mark.usefixtures("installed")
def test_a_word_that_is_not_run_here_is_no_escape(tmp_path):
    service = {"name": "a", "kind": "command", "run": ["ssh", "other", "systemd-run", "true"]}
    assert loaded(
        tmp_path, services=[service | {"check": ["systemd-run", "--wait", "true"]}]
    ).services


@pytest.mark.parametrize(
    ("line", "keys", "is_refused"),
    [
        ("exec systemd-run --wait --pipe --collect chroot /srv/jail server", {}, True),
        ("/usr/bin/systemd-run --wait mkdir /srv/x", {"accept_unfenced": True}, False),
        ('echo "systemd-run is not used"; exec server', {}, False),
        ("command -v systemd-run >/dev/null || echo no systemd-run here", {}, False),
        ("echo starting; systemd-run server", {}, True),
        ('echo "$(systemd-run server)"', {}, True),
        ('echo "systemd-run server" | sh', {}, True),
        ("exec server  # not by systemd-run any more", {}, False),
    ],
)
def test_a_script_cannot_leave_the_fence_either(tmp_path, line, keys, is_refused):
    script = tmp_path / "start"
    script.touch(0o755)
    script.write_text(f"#!/bin/sh\n{line}\n")
    service = {"name": "a", "kind": "command", "run": [str(script)]} | keys
    config = loaded(tmp_path, services=[service])  # The daemon still starts.
    checked = run("config", "check", str(config.path), "--state-dir", str(tmp_path))
    assert bool(checked.exit_code) == is_refused
    assert (f"runs systemd-run at {script}:2" in checked.stderr) == is_refused
