"""`source` takes one address, or one of each IP version."""

import pytest

from nefia.guard.kinds.factory import from_section, to_section
from nefia.node.settings import config_digests
from tests.config.workspace import Workspace
from tests.config.workspace import workspace as workspace

V4, V6 = "192.0.2.10", "2001:db8:1::10"
ADDRESSES = {"name": "ip", "kind": "address", "addresses": [f"{V4}/24", f"{V6}/64"]}


@pytest.mark.parametrize(
    ("source", "sources"), [([V4, V6], (V4, V6)), (V6, (V6,)), ([V4], (V4,)), ([], ()), ("", ())]
)
def test_the_guard_gets_each_source(workspace: Workspace, source, sources) -> None:
    _, tunnel = workspace.load(ADDRESSES, workspace.tunnelled(source=source)).services
    assert from_section(to_section(tunnel)).sources == sources


def test_a_list_of_one_is_no_drift(workspace: Workspace) -> None:
    one, other = (workspace.load(ADDRESSES, workspace.tunnelled(source=it)) for it in (V4, [V4]))
    assert config_digests(one) == config_digests(other)


@pytest.mark.parametrize(
    ("source", "said"),
    [
        ([V4, V4], "two addresses of one IP version"),
        ([V4, V6, V6], "write at most 2"),
        ([V4, "2001:db8::1"], "2001:db8::1 is not a virtual IP"),
        ([V4, "hub"], "is not an IP address"),
        ({V4: V6}, "is a section"),
    ],
)
def test_mistakes(workspace: Workspace, source, said: str) -> None:
    assert said in workspace.mistake(ADDRESSES, workspace.tunnelled(source=source))
