"""A push that changes an image's sources is refused until the image has been built again."""

from datetime import UTC, datetime, timedelta

import pytest

from nefia.base.errors import Conflict
from nefia.config import load
from nefia.config.push import draft as drafts
from nefia.config.push.bundle import Bundle, Origin, digest_of, pack
from nefia.config.push.history import History
from nefia.config.push.plan import PushPlan
from nefia.config.push.source import Source
from nefia.config.push.store import Version
from tests.config.projects import compose as compose
from tests.config.projects import docker as docker

SALT = b"sixteen bytes..."
LONG_AGO = "2020-01-01T10:00:00.123456789Z"
NEVER = "0001-01-01T00:00:00Z"


@pytest.fixture
def push(compose, docker, tmp_path, monkeypatch):
    """Draft a push of a project that is built from web/. Its present files are in force."""
    web = tmp_path / "web"
    web.mkdir()
    for name in ("Dockerfile", "server.js", "nginx.conf", "web.env"):
        (web / name).write_text("old")
    compose.file.write_text("services: {web: {env_file: web/web.env}}")
    mount = {"type": "bind", "source": f"{web}/nginx.conf", "target": "/a", "read_only": True}
    built = {"image": "app", "build": {"context": str(web)}}
    compose.resolves(services={"web": built, "proxy": {"image": "postgres", "volumes": [mount]}})
    docker["/images/app/json"] = {"Created": LONG_AGO, "Metadata": {"LastTagTime": NEVER}}

    path = tmp_path / "etc/nefia.yaml"
    path.parent.mkdir()
    keys = f"file: {compose.file}, files: [{web}], accept_local_data: []"
    service = f"{{name: shop, kind: compose, {keys}}}"
    path.write_text(f"services: [{service}]")
    config = load(path, state_dir=str(tmp_path / "state"), environ={}, is_root=False)
    origin = Origin("alice", "n1", "")
    before = PushPlan.of(config, Bundle.decode(pack(config, SALT, origin)))
    monkeypatch.setattr(drafts, "stored_plan", lambda *_: before)
    monkeypatch.setattr(drafts, "load", lambda *_, **__: config)

    def drafted(force=False):
        digest = digest_of(pack(config, SALT, origin))
        source = Source(SALT, "alice", "", force)
        return drafts.draft(config, "n1", History(path, "cluster"), Version(), source, digest)

    return drafted


@pytest.mark.landing(first=1)
@pytest.mark.parametrize("name", ["server.js", "Dockerfile", "added.js"])
def test_a_changed_source_needs_a_build_or_force(push, tmp_path, name):
    (tmp_path / "web" / name).write_text("new")
    with pytest.raises(Conflict, match=f"{name} has changed since the image app") as refusal:
        push()
    assert f"docker compose -f {tmp_path}/compose.yaml build web\n" in refusal.value.message
    assert push(force=True).changes


def test_so_does_a_deleted_source(push, tmp_path):
    (tmp_path / "web/server.js").unlink()
    with pytest.raises(Conflict, match=r"server\.js has changed"):
        push()


@pytest.mark.landing(first=1)
@pytest.mark.parametrize("name", ["web/nginx.conf", "web/web.env", ".env"])
def test_a_file_that_is_mounted_or_read_by_compose_needs_none(push, tmp_path, name):
    (tmp_path / name).write_text("A=new")
    assert push().changes


@pytest.mark.landing(first=1)
@pytest.mark.parametrize("is_cached", [False, True])
def test_a_later_build_is_enough(push, docker, tmp_path, is_cached):
    (tmp_path / "web/server.js").write_text("new")
    later = (datetime.now(UTC) + timedelta(seconds=1)).isoformat()
    built = {"Metadata": {"LastTagTime": later}} if is_cached else {"Created": later}
    docker["/images/app/json"] |= built
    assert push().changes
