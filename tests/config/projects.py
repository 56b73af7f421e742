"""Compose projects for tests, with stand-ins for Docker and for Compose."""

import json

import pytest

from nefia.config.compose import command, engine
from nefia.config.compose import project as projects
from nefia.config.loader import load
from nefia.config.schema.compose import ComposeConfig

SHOP = ComposeConfig(name="shop", file="/srv/shop/compose.yaml")


def node(directory, **files):
    """The project lies in the configuration directory, so that its path differs between nodes."""
    (directory / "shop").mkdir(parents=True)
    for name, text in {"compose.yaml": "services: {}", **files}.items():
        (directory / "shop" / name).parent.mkdir(exist_ok=True)
        (directory / "shop" / name).write_text(text)
        (directory / "shop" / name).chmod(0o644)
    service = {"name": "shop", "kind": "compose", "file": f"{directory}/shop/compose.yaml"}
    service["accept_local_data"] = []
    (directory / "nefia.yaml").write_text(json.dumps({"services": [service]}))
    state_dir = str(directory / "state")
    return load(directory / "nefia.yaml", state_dir=state_dir, environ={}, is_root=False)


@pytest.fixture
def docker(monkeypatch):
    """Docker's answers, by path."""
    answers = {
        "/info": {"CgroupVersion": "2", "CgroupDriver": "systemd"},
        "/images/app/json": {"Config": {}},
        "/images/postgres/json": {"Config": {"Volumes": {"/var/lib/postgresql/data/": {}}}},
    }
    monkeypatch.setattr(engine, "_request", lambda method, url: answers.get(url))
    engine._info.cache_clear()
    yield answers
    engine._info.cache_clear()


class Compose:
    """A script in place of `docker compose`, which prints two files beside the project's own."""

    SCRIPT = 'echo "$* $TAG $NEFIA_TERM $PWD $STRAY$TZ" >>calls; cat warnings >&2; cat model 2>&-'
    """It fails while there is no model."""

    def __init__(self, directory):
        self.directory = directory
        self.file = directory / "compose.yaml"
        self.file.touch()
        self.service = ComposeConfig(name="shop", file=str(self.file), env=(("TAG", "Zq7Xw9"),))

    def resolves(self, warnings="", **model):
        (self.directory / "warnings").write_text(warnings)
        (self.directory / "model").write_text(json.dumps({"name": "shop", **model}))

    def calls(self):
        return (self.directory / "calls").read_text().splitlines()


@pytest.fixture
def compose(tmp_path, monkeypatch):
    monkeypatch.setattr(command, "COMPOSE", ("sh", "-c", Compose.SCRIPT, "compose"))
    monkeypatch.setattr(projects, "_kept", {})
    return Compose(tmp_path)
