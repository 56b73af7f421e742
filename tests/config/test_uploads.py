"""A rollback destroys no file that a service may have stored among its `files:`."""

import pwd
import shutil

import pytest
from msgspec.structs import replace

from nefia.config import units
from nefia.config.files import writing
from nefia.config.files.data import DataRules
from nefia.config.push import uploads
from nefia.config.push.bundle import KIND, Bundle, Origin, digest_of, pack
from nefia.config.push.history import KEPT_VERSIONS, History
from nefia.config.push.installation import Installation
from nefia.config.push.store import Version
from nefia.config.schema.services import CommandConfig, HookConfig
from nefia.linux import landlock
from nefia.tls import operator_key
from nefia.tls.keystore import write_files
from tests.config.pushed_files import as_root, configure

pytestmark = as_root
CLUSTER = "0123456789abcdef"
USER = "nobody"


class Server:
    """Its unit runs as `USER`, and lists `shop`. Version 1 has only shop/app.py."""

    def __init__(self, tmp_path, monkeypatch):
        self.shop = tmp_path / "shop"
        self.write("app.py", "one")
        self.config = configure(tmp_path / "etc", files=[self.shop])
        (tmp_path / "etc/state").mkdir()
        write_files(tmp_path / "etc", operator_key.new_files())
        self.history = History(self.config.path, CLUSTER)
        monkeypatch.setattr(CommandConfig, "units", ("shop.service",))
        monkeypatch.setattr(units, "show", lambda *_: [])
        shown = {"User": USER}
        monkeypatch.setattr(units, "show_recent", lambda _, *keys: [shown] * (keys == ("User",)))
        self.version = 0
        self.first = self.packed()
        self.install(self.first)

    def write(self, name, text, owner="root"):
        path = self.shop / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
        shutil.chown(path, owner)
        return path

    def packed(self):
        return Bundle.decode(pack(self.config, b"salt"))

    def staged(self, bundle, *, is_leader=False):
        self.version += 1
        data = bundle.encode()
        directory = self.config.path.parent
        statement = operator_key.sign(directory, CLUSTER, KIND, self.version, digest_of(data))
        self.history.store.keep(Version(self.version, statement.body), data)
        made = Installation(self.config, self.history, statement, data, 0, is_leader=is_leader)
        made.stage()
        return made

    def install(self, bundle, **role):
        self.staged(bundle, **role).swap()
        self.history.prune()

    def roll_back(self):
        self.install(replace(self.first, origin=Origin("root", "n1", rollback_of="1")))

    def copy_of(self, path, version):
        return self.config.path.parent / f".push/deleted/{version}{path}"

    def notices(self):
        return {each.code(): each.paths for each in uploads.remarks(self.config)}


@pytest.fixture
def server(tmp_path, monkeypatch):
    return Server(tmp_path, monkeypatch)


def test_a_rollback_leaves_an_upload_and_saves_the_other_files(server):
    upload = server.write("uploads/a.jpg", "picture", USER)
    other = server.write("uploads/by-root.txt", "text")
    server.write("app.py", "two")
    server.install(server.packed())
    server.roll_back()
    assert (server.shop / "app.py").read_text() == "one"
    assert upload.read_text() == "picture"
    assert not other.exists()
    assert server.copy_of(other, 3).read_text() == "text"
    assert server.notices() == {"files_left": str(upload), "files_saved": str(other)}


def test_a_rollback_deletes_what_file_has_brought_unless_a_service_has_changed_it(server):
    module = server.write("new.py", "code", USER)
    changed = server.write("counter", "0", USER)
    server.install(replace(server.packed(), built=(str(server.shop),)))
    server.write("counter", "1", USER)
    server.roll_back()
    assert not module.exists()
    assert server.notices() == {"files_left": str(changed)}


@pytest.mark.release
def test_the_history_does_not_prune_a_saved_file(server):
    other = server.write("by-root.txt", "text")
    server.install(server.packed())
    server.roll_back()
    for _ in range(KEPT_VERSIONS + 1):
        server.install(server.first)
    assert server.copy_of(other, 3).read_text() == "text"


@pytest.mark.landing(first=1)
@pytest.mark.parametrize(
    ("is_built", "is_leader", "stays"),
    [(True, False, True), (False, True, True), (False, False, False)],
)
def test_a_later_push_does_not_lose_a_file_that_was_left(server, is_built, is_leader, stays):
    upload = server.write("a.jpg", "picture", USER)
    server.roll_back()
    built = (str(server.shop),) if is_built else ()
    server.install(replace(server.first, built=built), is_leader=is_leader)
    assert upload.exists() == stays
    assert server.copy_of(upload, 3).exists() != stays


@pytest.mark.release
def test_an_upload_is_saved_if_the_version_has_a_file_in_the_place_of_its_directory(server):
    (server.shop / "app.py").unlink()
    upload = server.write("app.py/a.jpg", "picture", USER)
    server.roll_back()
    assert (server.shop / "app.py").read_text() == "one"
    assert server.copy_of(upload, 2).read_text() == "picture"


def test_the_writer_spares_a_file_that_the_daemon_has_not_seen(server, monkeypatch):
    gone = server.write("old/module.py", "code")
    check = writing.check

    def check_after_an_upload(*arguments):
        server.write("old/a.jpg", "picture", USER)
        return check(*arguments)

    monkeypatch.setattr(writing, "check", check_after_an_upload)
    server.install(server.first)
    assert [*gone.parent.iterdir()] == [server.shop / "old/a.jpg"]


def test_staging_changes_no_file_and_notices_a_later_one(server):
    server.write("app.py", "two")
    installation = server.staged(server.first)
    assert (server.shop / "app.py").read_text() == "two"
    assert installation.changed == {str(server.shop / "app.py")}
    assert installation.is_up_to_date()
    server.write("a.jpg", "picture", USER)
    assert not installation.is_up_to_date()
    installation.discard()
    assert sorted(each.name for each in server.shop.iterdir()) == ["a.jpg", "app.py"]


JOB = CommandConfig(name="backup", run=("pg_dump",), user=USER)
HOOK = HookConfig(name="hook", on_promote=("true",), user=USER)


@pytest.mark.parametrize(
    ("services", "directory", "lacks_landlock", "is_data"),
    [
        ([JOB], "/etc/postgresql", "", False),
        ([JOB], "/var/cache/shop", "", True),
        ([JOB], "/etc/postgresql", "its kernel lacks Landlock", True),
        ([JOB, HOOK], "/etc/postgresql", "", True),
    ],
)
def test_a_directory_of_a_commands_user_is_data_only_where_it_can_write(
    services, directory, lacks_landlock, is_data, monkeypatch
):
    monkeypatch.setattr(landlock, "why_unavailable", lambda: lacks_landlock)
    writers = {f"user:{pwd.getpwnam(USER).pw_name}"}
    assert bool(DataRules.of(services).user_among(writers, directory)) == is_data
