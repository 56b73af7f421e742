"""Settings and files that are unusual, or that change while they are read."""

import errno
import grp
import os
import pwd
import stat
import subprocess
from base64 import b64encode
from pathlib import Path
from types import SimpleNamespace

import pytest
from attrs import evolve

from nefia.base.errors import InvalidConfiguration
from nefia.config import privacy, units
from nefia.config.files import stamps, trees, view
from nefia.config.files.data import DataRules
from nefia.config.loader import load_unchecked
from nefia.config.push import uncopied
from nefia.config.push.bundle import Bundle
from nefia.config.push.plan import PushPlan
from nefia.config.push.replaced_keys import path_here
from nefia.config.push.rollback import require_nothing_revoked
from nefia.config.service_files import File
from nefia.config.tunnel import moved_peers
from nefia.config.validation import hook_links, ownership
from nefia.config.validation.public_addresses import public_names
from tests.config.pushed_files import configure
from tests.config.workspace import loaded

NOBODY = pwd.getpwnam("nobody")
FAY = b64encode(bytes([1]) * 32).decode()
FINN = b64encode(bytes([2]) * 32).decode()


def rules(**keys):
    return DataRules.of_sections([keys], own_files=())


@pytest.mark.parametrize("prefix", ["importer/*", "", "a\nb"])
def test_a_prefix_of_keys_is_plain_text(tmp_path, prefix):
    with pytest.raises(InvalidConfiguration, match="cannot be a prefix of keys"):
        configure(tmp_path, keys=[prefix])


def test_data_may_lie_beside_the_files(tmp_path):
    config = configure(tmp_path, data=["/srv/app-data"], files=["/srv/app"])
    assert config.services[0].data == ("/srv/app-data",)


def test_an_old_file_must_at_least_say_where_the_state_is(tmp_path):
    path = tmp_path / "nefia.yaml"
    path.write_text("state_dir: [1]\n")
    with pytest.raises(InvalidConfiguration, match="state_dir"):
        load_unchecked(path, state_dir=None, environ={}, is_root=False)


def test_a_name_for_a_public_address_is_a_fault(tmp_path):
    cluster = "{enabled: true, node_id: n1, bind_addr: '0.0.0.0:9700', advertise_addr: 'n1:9700'}"
    known = {"n1": ["10.0.0.1", "11.0.0.1"]}
    found = public_names(loaded(tmp_path, f"cluster: {cluster}"), lambda it: known.get(it, ()))
    assert [(it.key, it.host, it.ip) for it in found] == [
        ("cluster.advertise_addr", "n1", "11.0.0.1")
    ]


def test_root_looks_no_command_up_in_another_users_directory(tmp_path, monkeypatch):
    def why(path, **_):
        return "alice can write /opt/bin" if path == Path("/opt/bin") else ""

    config = configure(tmp_path, run=["/bin/true"])
    monkeypatch.setattr(ownership, "why_not_root_only", why)
    monkeypatch.setenv("PATH", "/usr/bin:/opt/bin")
    assert any("it is in the PATH" in each.message for each in ownership.check_ownership(config))
    assert [*ownership.check_ownership(evolve(config, services=()))] == []


def test_a_hook_with_an_open_quote_has_no_certain_commands():
    assert [*hook_links._plain_commands("ip link set eth1 up; echo 'done")] == []


def test_a_systemd_that_fails_shows_no_units(tmp_path, monkeypatch):
    def fail(argv, **_):
        raise subprocess.CalledProcessError(1, argv)

    monkeypatch.setattr(units, "BOOTED", tmp_path)
    monkeypatch.setattr(subprocess, "run", fail)
    assert units.show("a.service", "User") == []


def test_a_check_script_runs_with_the_services_groups(monkeypatch):
    calls = []
    monkeypatch.setattr(view, "other_groups", lambda user, gid: [7, 8])
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    for name in ("setgroups", "setgid", "setuid"):
        monkeypatch.setattr(os, name, calls.append)
    view._become("nobody", None)
    assert calls == [[7, 8], NOBODY.pw_gid, NOBODY.pw_uid]


class TestThePrivateFile:
    @pytest.fixture
    def config(self, tmp_path):
        config = configure(tmp_path)
        config.path.chmod(0o640)
        return config

    def test_without_its_group_it_is_for_its_owner_alone(self, config):
        assert privacy.keep_private(evolve(config, admin_group="a-deleted-group")) is None
        assert stat.S_IMODE(config.path.stat().st_mode) == 0o600

    def test_one_that_is_right_is_not_changed(self, config, monkeypatch):
        monkeypatch.setattr(os, "chown", None)
        group = grp.getgrgid(config.path.stat().st_gid).gr_name
        privacy._close(config.path, group)
        assert stat.S_IMODE(config.path.stat().st_mode) == 0o640

    @pytest.mark.parametrize(("mode", "warns"), [(0o640, False), (0o644, True)])
    def test_a_failure_matters_only_if_all_can_read_it(self, config, monkeypatch, mode, warns):
        def read_only(*_):
            raise OSError(errno.EROFS, "Read-only file system")

        config.path.chmod(mode)
        monkeypatch.setattr(privacy, "_close", read_only)
        assert bool(privacy.keep_private(config)) == warns
        assert privacy.keep_private(evolve(config, services=())) is None


class TestDataAmongTheFiles:
    def test_an_unknown_user_writes_nothing_and_a_services_group_counts(self):
        assert rules(user="a-user-of-another-machine").users == {}
        assert rules(user="nobody", group="shop").user_among({"group:shop"}, "/srv") == "nobody"


def test_a_project_whose_file_is_not_pushed_loses_no_override():
    section = {"name": "shop", "kind": "compose", "file": "/srv/shop/compose.yaml"}
    assert PushPlan.absent_files(SimpleNamespace(file_sets=(), services=lambda: [section])) == []


def test_a_rollback_looks_for_deleted_peers_only_in_tunnel_files_that_are_here(tmp_path):
    config = loaded(tmp_path, "")
    (tmp_path / "notes.txt").touch()
    file = File(f"[Peer]\nPublicKey = {FAY}\n".encode(), 0o600)
    kept = Bundle(b"", "/etc/nefia", "", {"/etc/nefia/notes.txt": file, "/gone/wg0.conf": file})
    require_nothing_revoked(config, kept)
    assert path_here(config, kept, "/gone/wg0.conf") == Path("/gone/wg0.conf")


def test_no_peer_is_taken_out_if_another_would_change(monkeypatch):
    text = (
        f"[Interface]\nPrivateKey = {FAY}\n"
        f"[Peer]\nPublicKey = {FAY}\nAllowedIPs = 10.0.0.2/32\n"
        f"[Peer]\nPublicKey = {FINN}\nAllowedIPs = 10.0.0.3/32\n"
    )
    assert FINN in moved_peers.without_peers(text, [FAY])
    monkeypatch.setattr(moved_peers, "_section_at", lambda lines, title: range(title, len(lines)))
    with pytest.raises(ValueError, match="would not stay as they are"):
        moved_peers.without_peers(text, [FAY])


def test_the_comparison_of_uncopied_files_is_bounded(tmp_path, monkeypatch):
    monkeypatch.setattr(uncopied, "MAX_LISTED_BYTES", 8)
    found = {"/a": "11", "/b": "22", "/c": "33"}
    assert dict(uncopied._listable(found)) == {"/a": "11", "/b": "22"}

    for name in ("top.py", "a/first.py", "b/second.py"):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).touch()
    monkeypatch.setattr(uncopied, "MAX_DIRECTORIES", 2)
    monkeypatch.setattr(uncopied, "is_compared", lambda *_: True)
    below = uncopied._files_below(str(tmp_path), ())
    assert [*map(os.path.basename, below)] == ["top.py", "first.py"]


def test_a_file_that_is_larger_than_it_says_is_read_whole():
    [entry] = trees.Reader().tree("/proc/version", Path("/proc/version")).values()
    assert entry.content == Path("/proc/version").read_bytes()


def test_nothing_is_remembered_of_a_tree_that_cannot_be_read(tmp_path, monkeypatch):
    def refuse(_):
        raise PermissionError

    monkeypatch.setattr(stamps, "scan", refuse)
    assert stamps.stamp_of_trees([str(tmp_path)]) is None
