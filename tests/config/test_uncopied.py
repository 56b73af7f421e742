"""Which files that a push does not copy are compared between the servers."""

from __future__ import annotations

import json

import pytest

from nefia.config.push import uncopied
from nefia.config.push.plan import PushPlan


@pytest.fixture
def app(tmp_path):
    (tmp_path / "app").mkdir()
    (tmp_path / "etc").mkdir()
    return tmp_path / "app"


def digests(app, salt=b"salt", **service):
    text = json.dumps({"services": [{"name": "app", "kind": "command", **service}]})
    return uncopied.digests(PushPlan(text, {}, directory=app.with_name("etc")), salt)


def write(path, text="one"):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)
    return str(path)


@pytest.mark.parametrize("key", ["run", "on_promote", "on_demote"])
@pytest.mark.parametrize("word", ["{}", "--config={}", "cd /; sh {} -v"])
def test_a_file_on_a_command_line_is_compared(app, key, word):
    script = write(app / "importer")
    line = {key: ["no-such-program", word.format(script)]}
    before = digests(app, **line)
    assert list(before) == [script]
    assert digests(app, **line) == before

    write(app / "importer", "two")
    assert digests(app, **line) != before


def test_a_relative_path_counts_from_the_services_directory(app):
    script = write(app / "importer")
    assert list(digests(app, run=["sh", "./importer"], directory=str(app))) == [script]


def test_a_script_that_the_path_finds_is_compared(app):
    script = write(app / "importer")
    (app / "importer").chmod(0o755)
    assert list(digests(app, run=["nice", "importer"], env={"PATH": str(app)})) == [script]


def test_a_digest_depends_on_the_salt(app):
    run = [write(app / "importer")]
    assert digests(app, b"one", run=run) != digests(app, b"two", run=run)


def test_what_is_copied_missing_or_of_the_installation_is_not_compared(app):
    copied = write(app.with_name("etc") / "script")
    assert digests(app, run=[copied, write(app / "nefia"), f"{app}/missing", str(app)]) == {}


@pytest.mark.parametrize(
    ("path", "is_compared"),
    [
        ("/opt/app/run", True),
        ("/usr/local/bin/run", True),
        ("/usr/src/app/run", True),
        ("/usr/share/app/run", False),
        ("/bin/run", False),
        ("/sbin/run", False),
        ("/lib/app/run", False),
        ("/run/app.pid", False),
        ("/var/cache/app/index", False),
        ("/var/lib/app/db", False),
        ("/var/log/app.log", False),
        ("/dev/shm/flag", False),
        ("/proc/cpuinfo", False),
        ("/sys/class/net/eth0/address", False),
    ],
)
def test_the_files_of_the_distribution_and_the_machine_may_differ(
    app, monkeypatch, path, is_compared
):
    monkeypatch.setattr(uncopied, "_digest", lambda path, salt: "digest")
    monkeypatch.setattr(uncopied.os.path, "realpath", lambda path, **_: path)  # No merged /usr.
    assert list(digests(app, run=[path])) == ([path] if is_compared else [])


@pytest.mark.parametrize(
    ("name", "is_compared"),
    [
        ("main.py", True),
        ("shop/tasks.py", True),
        ("data.json", False),
        ("venv/lib/celery.py", False),
        ("__pycache__/main.py", False),
        (".git/hook.py", False),
    ],
)
def test_only_the_modules_in_a_services_directory_are_compared(app, name, is_compared):
    assert digests(app, run=["celery"], directory=str(app)) == {}
    write(app / "main.py")
    write(app / "venv/pyvenv.cfg")
    write(app / name)
    before = digests(app, run=["celery"], directory=str(app))
    assert list(before) == [f"{app}/"]

    write(app / name, "two")
    assert (digests(app, run=["celery"], directory=str(app)) != before) == is_compared


def test_a_missing_file_is_a_difference_but_a_missing_directory_is_none():
    one = {"/same": "1", "/changed": "1", "/missing": "1", "/edited/": "1", "/volume/": "1"}
    two = {"/same": "1", "/changed": "2", "/edited/": "2"}
    assert uncopied.differing([one, two]) == ["/changed", "/edited/", "/missing"]
