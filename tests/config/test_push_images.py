"""A push notices that a tag names another image than before, or than on another server."""

from types import SimpleNamespace

import pytest

from nefia.api.pushes import PushChecked
from nefia.base.errors import Conflict
from nefia.cli.config import _require_equal_files
from nefia.config.push import uncopied
from nefia.config.push.loaded import Loaded
from nefia.config.push.plan import PushPlan
from nefia.config.schema.compose import ComposeConfig
from nefia.config.validation import compose

SHOP = ComposeConfig(name="shop", file="/srv/shop/compose.yaml")
PLAN = SimpleNamespace(directory="/etc/nefia", files={}, file_sets=(), services=list)


@pytest.fixture
def images(monkeypatch):
    here = {"shop:1 for amd64": "old"}
    monkeypatch.setattr(compose, "images", lambda service: here.items())
    monkeypatch.setattr(compose, "compared_files", lambda service: ())
    return here


def test_servers_with_different_images_refuse_the_push(images):
    old = uncopied.digests(PLAN, [SHOP], (), b"salt")
    assert uncopied.differing([old, old]) == []

    images["shop:1 for amd64"] = "new"
    unequal = uncopied.differing([old, uncopied.digests(PLAN, [SHOP], (), b"salt")])
    with pytest.raises(Conflict, match="versions of the image shop:1 for amd64") as refusal:
        _require_equal_files(PushChecked(2, {}, [], unequal_files=unequal))
    assert "docker save" in refusal.value.hint


def test_a_rebuilt_image_is_something_to_push(images, monkeypatch):
    monkeypatch.setattr(PushPlan, "present", lambda config: PLAN)
    config = SimpleNamespace(services=[SHOP])
    loaded = Loaded()
    loaded.note(config, is_pushed=True)
    assert loaded.is_on_disk(config)

    images["shop:1 for amd64"] = "new"
    assert not loaded.is_on_disk(config)
