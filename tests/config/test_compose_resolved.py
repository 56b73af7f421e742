"""The resolved project must be a Compose file again. tests/trials/compose has the real Compose."""

import json

import pytest

from nefia.config.compose import checks, command, resolved
from nefia.config.compose.command import ProjectInvalid
from nefia.config.compose.project import Part, Project
from tests.config.projects import SHOP

WEB = {"image": "app", "cpus": 1, "extra_hosts": ["a=192.0.2.1", "b=192.0.2.2"]}


def project_of(part):
    return Project("shop", (), {"web": Part(image="app")}, {}, model={"services": {"web": part}})


def test_what_compose_cannot_read_of_its_own_answer_is_repaired():
    limits = {"core": {}, "nofile": {"hard": 9}, "memlock": -1}
    project = project_of({"ulimits": limits, "build": {"ulimits": limits}, "memswap_limit": "-1"})

    web = json.loads(resolved.file_of(project, resolved.parts_of(project)))["services"]["web"]

    whole = {"core": {"soft": 0, "hard": 0}, "nofile": {"soft": 0, "hard": 9}, "memlock": -1}
    assert web["ulimits"] == whole
    assert web["build"]["ulimits"] == whole
    assert web["memswap_limit"] == -1


@pytest.mark.parametrize(
    ("read_back", "named"),
    [
        (WEB, ""),
        (WEB | {"extra_hosts": WEB["extra_hosts"][::-1]}, ""),
        (WEB | {"cpus": 2}, "services.web.cpus"),
        (WEB | {"init": True}, "services.web.init"),
        (None, "services.web.dns must be a list"),
    ],
)
def test_the_check_reads_the_project_back(monkeypatch, read_back, named):
    def resolve(*arguments):
        if read_back is None:
            raise ProjectInvalid(named)
        return json.dumps({"services": {"web": read_back}}).encode(), ""

    monkeypatch.setattr(command, "resolve", resolve)
    monkeypatch.setattr(checks, "read_project", lambda service: project_of(WEB))
    monkeypatch.setattr(checks, "judge", lambda service, project: checks.Obstacles())

    mistakes = checks.obstacles_of(SHOP).mistakes

    assert [named in each for each in mistakes] == ([True] if named else [])
