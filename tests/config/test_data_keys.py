"""The keys `data`, `shared_data` and `accept_local_data`."""

import pytest

from nefia.config.diff import differing
from nefia.config.schema.data import DATA_KEYS
from nefia.node.settings import config_digests
from tests.config.workspace import workspace as workspace

SHOP = {"name": "shop", "kind": "hook", "on_promote": ["/bin/true"]}


def test_an_absent_key_differs_from_an_empty_one(workspace):
    assert not workspace.load(SHOP).services[0].has_data_key
    assert workspace.load(SHOP | {"data": []}).services[0].has_data_key


def test_the_keys_are_no_drift_against_a_member_that_lacks_them(workspace):
    own = config_digests(workspace.load(SHOP))
    older = {key: value for key, value in own.items() if not key.endswith(DATA_KEYS)}
    assert differing(own, older) == []
    assert differing(own, config_digests(workspace.load(SHOP | {"data": ["/srv/x"]})))


@pytest.mark.parametrize("key", ["data", "shared_data"])
@pytest.mark.parametrize("path", ["/opt/shop", "/opt/shop/media", "/opt"])
def test_data_must_not_overlap_the_files_of_any_service(workspace, key, path):
    code = SHOP | {"name": "code", "files": ["/opt/shop"]}
    assert any("overlaps /opt/shop" in it for it in workspace.mistakes(code, SHOP | {key: [path]}))


@pytest.mark.parametrize(
    ("keys", "said"),
    [
        ({"data": ["shop"]}, "not an absolute path"),
        ({"data": ["/"]}, "the whole machine"),
        ({"data": ["/" + "x" * 256]}, "too long"),
        ({"data": ["/srv/x"], "shared_data": ["/srv/x/"]}, "also in data"),
        ({"data": ["/srv/x"], "can_run": ["/bin/true"], "can_run_is_role": True}, "the role"),
    ],
)
def test_mistakes(workspace, keys, said):
    assert said in workspace.mistake(SHOP | keys)
