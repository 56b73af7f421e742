"""A daemon starts without a look into an NFS share, which hangs behind a shut gate."""

import os
from random import Random

import pytest

from nefia.config.files.data import DataRules
from nefia.linux import mounts
from nefia.node.settings import config_digests
from tests.config.workspace import workspace as workspace

SHOP = {"name": "shop", "kind": "hook", "on_promote": ["/bin/true"]}


@pytest.fixture
def share(tmp_path, monkeypatch):
    (tmp_path / "nas/shop").mkdir(parents=True)
    monkeypatch.setattr(mounts, "nfs_points", lambda: frozenset({str(tmp_path / "nas")}))
    return tmp_path / "nas"


def hang_in(share, monkeypatch):
    def guarded(call):
        def look(path, *more, **options):
            if not isinstance(path, int) and os.fsdecode(path).startswith(str(share)):
                pytest.fail(f"{path} would hang")
            return call(path, *more, **options)

        return look

    for name in ("stat", "lstat", "readlink", "open", "scandir"):
        monkeypatch.setattr(os, name, guarded(getattr(os, name)))


@pytest.mark.parametrize("declared", ["nas/shop", "link/shop"])
def test_the_digests_of_a_start_leave_the_share_alone(workspace, share, monkeypatch, declared):
    (share.parent / "link").symlink_to("nas")
    (share.parent / "code").mkdir()
    keys = {"shared_data": [str(share.parent / declared)], "files": [str(share.parent / "code")]}
    config = workspace.load(SHOP | keys)
    hang_in(share, monkeypatch)
    assert config_digests(config)
    assert DataRules.of(config.services).is_declared(f"{share}/shop/orders")


def test_a_link_in_a_share_is_followed_if_the_share_has_files(workspace, share):
    (share / "uploads").symlink_to("shop/uploads")
    code = SHOP | {"name": "code", "files": [str(share / "shop")]}
    config = workspace.load(code, SHOP | {"shared_data": [str(share / "uploads")]})
    assert DataRules.of(config.services).is_declared(f"{share}/shop/uploads/a.png")


def test_other_paths_resolve_as_for_the_standard_library(tmp_path):
    (tmp_path / "a/b").mkdir(parents=True)
    (tmp_path / "a/up").symlink_to("..")
    (tmp_path / "a/b/absolute").symlink_to(tmp_path / "a")
    (tmp_path / "deep").symlink_to("a/up/a/b")
    (tmp_path / "a/dangling").symlink_to("missing/x")
    names = ["a", "b", "up", "absolute", "deep", "dangling", "missing", "..", ".", ""]
    random = Random(0)
    for _ in range(300):
        path = "/".join([str(tmp_path), *random.choices(names, k=random.randint(1, 6))])
        assert mounts.resolve_up_to({"/", "/nas"}, path) == os.path.realpath(path)
