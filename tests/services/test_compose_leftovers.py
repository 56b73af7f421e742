"""Which containers go before a start. tests/trials/compose/test_leftovers.py has real Docker."""

import pytest
from attrs import evolve

from nefia.config.compose.project import Part, Project
from nefia.services.compose import containers, leftovers
from nefia.services.compose.containers import Container

PROJECT = Project("shop", (), {"web": Part(), "proxy": Part(container_name="front")}, {})
OLD = Container("old", "shop-web-1", "web", "exited", project="shop", number="1")
NEW = evolve(OLD, id="new", name="old_shop-web-1", state="created")


@pytest.mark.parametrize(
    ("found", "done"),
    [
        pytest.param([OLD], [], id="a current part"),
        pytest.param([evolve(OLD, part="www")], ["remove old"], id="a former part"),
        pytest.param([evolve(OLD, project="store")], ["remove old"], id="a former project"),
        pytest.param([evolve(OLD, part="tool", is_one_off=True)], [], id="compose run"),
        pytest.param([NEW, OLD], ["remove new"], id="interrupted before the removal"),
        pytest.param([NEW, evolve(OLD, state="removing")], [], id="interrupted in the removal"),
        pytest.param([NEW], [], id="interrupted after the removal"),
        pytest.param([evolve(OLD, state="created"), NEW], ["remove new"], id="neither has started"),
        pytest.param([evolve(NEW, number="2"), OLD], [], id="another replica"),
        pytest.param([evolve(OLD, name="front")], ["rename old"], id="another part's name"),
        pytest.param([evolve(OLD, name="front", part="proxy")], [], id="its own name"),
    ],
)
def test_what_goes_before_a_start(monkeypatch, found, done):
    asked = []
    monkeypatch.setattr(containers, "containers_of", lambda project, slice_name: found)
    monkeypatch.setattr(containers, "remove", lambda it: asked.append(f"remove {it.id}"))
    monkeypatch.setattr(containers, "rename", lambda it, name: asked.append(f"rename {it.id}"))
    leftovers.clear(PROJECT, "nefia_shop.slice")
    assert asked == done
