"""Compose puts in empty text for a variable without a value, which may be a password."""

from nefia.config.compose import checks, engine
from nefia.config.compose.project import Project
from nefia.config.schema.compose import ComposeConfig


def test_a_variable_without_a_value_is_a_mistake(monkeypatch):
    monkeypatch.setattr(engine, "_request", lambda *arguments, **options: None)
    service = ComposeConfig(name="shop", file="/srv/shop/compose.yaml")

    def mistakes(*unset):
        project = Project(name="shop", files=(service.file,), parts={}, volumes={}, unset=unset)
        return " ".join(checks.judge(service, project).mistakes)

    assert "uses PASSWORD without a value; set that in /srv/shop/.env" in mistakes("PASSWORD")
    assert "without a value" not in mistakes()
