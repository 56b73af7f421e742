"""What operators have done to a package's configuration is compared, and nothing else is.

The real dpkg-query reads a database that each test writes.
"""

import shutil
from hashlib import md5

import pytest

from nefia.config import edits, packages
from nefia.config.push import uncopied
from nefia.config.push.plan import PushPlan
from nefia.config.schema.systemd import SystemdConfig
from tests.config.pushed_files import code_in_tmp  # noqa: F401

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not shutil.which("dpkg-query"), reason="needs dpkg"),
]

MAIL = SystemdConfig(name="mail", unit="mail@a.service", accept_local_data=())
CONFFILES = {"post/master.cf": "one", "default/mail": "one", "logrotate.d/mail": "one"}
GENERATED = {
    "post/main.cf": "myhostname = {host}.example.org",
    "post/cert.pem": "-----BEGIN CERTIFICATE-----\n{random}",
    "mail.conf": "one",
    "post/aliases.db": "\0{random}",
    "post/private.cnf": "password = {random}",
}
OTHER = {"logrotate.d/other": "one", "default/other": "one"}


@pytest.fixture
def differing(tmp_path, monkeypatch, code_in_tmp):  # noqa: F811
    """Return a function that takes each server's edits. None deletes a file."""
    etc = tmp_path / "etc"
    database = tmp_path / "dpkg"
    monkeypatch.setattr(packages, "ETC", etc)
    monkeypatch.setattr(packages, "DATABASE", database)

    def write(name, text):
        (etc / name).parent.mkdir(parents=True, exist_ok=True)
        (etc / name).write_text(text)
        (etc / name).chmod(0o600 if "private" in name else 0o644)

    def install(name, conffiles, *further):
        paths = {each for it in conffiles for each in (etc / it, (etc / it).parent)}
        (database / f"info/{name}.list").write_text("".join(f"{it}\n" for it in (*paths, *further)))
        with (database / "status").open("a") as status:
            status.write(f"Package: {name}\nStatus: install ok installed\nVersion: 1\n")
            status.write("Architecture: all\nMaintainer: none\nDescription: none\nConffiles:\n")
            for path, text in conffiles.items():
                write(path, text)
                status.write(f" {etc / path} {md5(text.encode()).hexdigest()}\n")
            status.write("\n")

    def digests_on(host, edited, conffiles, listed):
        for each in (etc, database):
            shutil.rmtree(each, ignore_errors=True)
        (database / "info").mkdir(parents=True)
        packages._package_of.cache_clear()
        monkeypatch.setattr("socket.gethostname", lambda: host)
        install("mail", conffiles, "/lib/systemd/system/mail@.service")
        install("other", OTHER)
        for name, text in GENERATED.items():
            write(name, text.format(host=host, random=hash(host)))
        for name, text in edited.items():
            (etc / name).unlink() if text is None else write(name, text)
        plan = PushPlan("", {}, directory=etc / "nefia")
        return uncopied.digests(plan, [MAIL], [str(etc / it) for it in listed], b"salt")

    def differing(first, second, *, newer=CONFFILES, listed=()):
        one = digests_on("node-1", first, CONFFILES, listed)
        other = digests_on("node-2", second, newer, listed)
        return [each.removeprefix(f"{etc}/") for each in uncopied.differing([one, other])]

    return differing


def test_what_a_package_has_made_on_each_machine_does_not_count(differing):
    assert differing({}, {}) == []
    assert differing({}, {}, newer=CONFFILES | {"post/master.cf": "two", "post/new.cf": ""}) == []


@pytest.mark.landing(first=1)
@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("post/master.cf", "two"),
        ("post/master.cf", None),
        ("default/mail", "two"),
        ("mail.conf", "two"),
        ("post/main.cf", "relayhost = node-1.example.org"),
        ("post/conf.d/mine.cf", "two"),
        ("post/private-users", "alice"),
    ],
)
def test_an_edit_counts_unless_all_servers_have_it_or_it_is_declared(differing, name, text):
    assert differing({name: text}, {}) == [name]
    assert differing({}, {name: text}) == [name]
    assert differing({name: text}, {name: text}) == []
    assert differing({name: text}, {}, listed=[name]) == []
    assert differing({name: text}, {}, listed=[name.partition("/")[0]]) == []


@pytest.mark.landing(first=3)
@pytest.mark.parametrize(
    "name",
    ["logrotate.d/mail", "default/other", "post/main.cf~", "post/.a.swp", "post/main.cf.dpkg-old"],
)
def test_what_the_unit_does_not_read_does_not_count(differing, name):
    assert differing({name: "two"}, {}) == []


def test_a_place_with_too_many_files_is_not_compared(differing, monkeypatch):
    monkeypatch.setattr(edits, "MAX_FILES", len(GENERATED))
    assert differing({"post/mine.cf": "two"}, {}) == []


def test_a_unit_may_name_its_directory(differing, monkeypatch):
    assert differing({"own/a.conf": "one"}, {"own/a.conf": "two"}) == []
    shown = {"ConfigurationDirectory": "own"}
    monkeypatch.setattr(
        edits.units, "show_recent", lambda _, *it: [shown] if it[0] in shown else []
    )
    assert differing({"own/a.conf": "one"}, {"own/a.conf": "two"}) == ["own/a.conf"]
