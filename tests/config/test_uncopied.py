"""Which files that a push does not copy must be equal on the servers."""

import shutil
from pathlib import Path

import pytest
from attrs import evolve

from nefia.config import compared
from nefia.config.kinds import kind_of
from nefia.config.push import uncopied
from nefia.config.push.plan import PushPlan
from nefia.config.schema.services import CommandConfig, HookConfig
from nefia.node.settings import file_digests, script_digests
from tests.config.pushed_files import code_in_tmp, configure  # noqa: F401

CODE = {"server.js": "one", "lib/cart.js": "one", "lib/tax.js": "one"}


@pytest.fixture
def app(tmp_path, code_in_tmp):  # noqa: F811
    return tmp_path / "app"


def fill(app, files):
    shutil.rmtree(app, ignore_errors=True)
    for name, text in files.items():
        (app / name).parent.mkdir(parents=True, exist_ok=True)
        (app / name).write_text(text)
        (app / name).chmod(0o755)


def digests(app, service, data=(), salt=b"salt", **options):
    plan = PushPlan("", {}, directory=app.with_name("etc"))
    return uncopied.digests(plan, [service], data, salt, **options)


def command(*run, **keys):
    return CommandConfig(name="app", run=run or ("no-such-program",), **keys)


def differing(app, *servers, service=None, data=()):
    """Each server is the content of its files in `app`, which the service works in."""
    answers = []
    for files in servers:
        fill(app, files)
        answers.append(digests(app, service or command(directory=str(app)), data))
    return [str(Path(path).relative_to(app)) for path in uncopied.differing(answers)]


@pytest.mark.parametrize("name", ["lib/cart.js", "app.rb", "Rakefile", ".env", "my-views/a.html"])
@pytest.mark.parametrize("edited", ["two", ""])
def test_a_file_that_is_edited_on_one_server_counts_whatever_its_name(app, name, edited):
    old = CODE | {name: "one"}
    assert differing(app, old, old, old) == []
    assert differing(app, old | {name: edited}, old, old) == [name]
    assert differing(app, old | {name: edited}, old) == [name]


def test_a_log_beside_the_code_counts_until_its_directory_is_declared(app):
    servers = [CODE | {"logs/app.log": text} for text in ("started at 9", "started at 10", "")]
    assert differing(app, *servers) == ["logs/app.log"]
    assert differing(app, *servers, data=[f"{app}/logs"]) == []
    assert differing(app, servers[0], CODE) == []


@pytest.mark.parametrize("is_declared", [True, False])
def test_an_executable_output_of_a_service_is_never_compared(app, monkeypatch, is_declared):
    fill(app, {"out": "started at 9"})
    run = ["true", f"{app}/out"]
    config = configure(app.with_name("etc"), run=run, accept_local_data=[])
    assert f"{app}/out" in file_digests(config)

    if is_declared:
        config = configure(app.with_name("etc"), run=run, accept_local_data=[app])
    else:
        monkeypatch.setattr(compared, "SCRATCH", [str(app)])
    assert file_digests(config) == {}
    assert script_digests(config.services[0]) == {}
    assert digests(app, config.services[0], config.services[0].declared.places) == {}


@pytest.mark.parametrize(
    ("name", "beginning"),
    [
        ("env/lib/celery.py", ""),
        ("node_modules/express/index.js", ""),
        ("__pycache__/main.pyc", ""),
        (".git/index", ""),
        ("uploads/logo.svg", ""),
        ("nefia", ""),
        ("server", "\x7fELF"),
        ("shop.db", "SQLite format 3\0"),
    ],
)
def test_installed_packages_data_and_compiled_programs_may_differ(app, name, beginning):
    old = CODE | {"env/pyvenv.cfg": "home", name: f"{beginning}one"}
    new = old | {name: f"{beginning}two"}
    for service in command(directory=str(app)), command("sh", str(app / name)):
        if name != ".git/index" or service.directory:
            assert differing(app, new, old, old, service=service, data=[f"{app}/uploads"]) == []


@pytest.mark.parametrize("line", [("sh", "{}"), ("sh", "-c", "cd /; sh {} -v"), ("nice", "{}")])
def test_a_script_counts_even_if_no_two_servers_have_it_alike(app, line):
    run = tuple(word.format(app / "importer") for word in line)
    servers = [{"importer": version} for version in "abc"]
    assert differing(app, *servers, service=command(*run)) == ["importer"]
    assert differing(app, *servers, service=HookConfig(name="app", on_demote=run)) == ["importer"]


def test_a_script_is_found_as_the_service_finds_it(app):
    servers = {"importer": "one"}, {"importer": "two"}
    relative = command("sh", "./importer", directory=str(app))
    in_path = command("nice", "importer", env=(("PATH", f"{app}:/usr/bin"),))
    assert differing(app, *servers, service=relative) == ["importer"]
    assert differing(app, *servers, service=in_path) == ["importer"]


def test_a_file_on_the_command_line_counts(app):
    servers = [{"app.conf": version} for version in "abb"]
    service = command("app", f"--config={app}/app.conf")
    assert differing(app, *servers, service=service) == ["app.conf"]


def test_a_kind_names_further_files_and_directories(app, monkeypatch):
    def with_mounts(service):
        return evolve(kind_of(service), compared_files=lambda: [f"{app}/a.conf", f"{app}/lib"])

    monkeypatch.setattr(uncopied, "kind_of", with_mounts)
    old = CODE | {"a.conf": "one"}
    new = dict.fromkeys(old, "two") | {"lib/tax.js": "one"}
    assert differing(app, new, old, service=command()) == ["a.conf", "lib/cart.js"]
    assert differing(app, new, old, service=command(), data=[f"{app}/lib"]) == ["a.conf"]


def test_what_a_push_copies_is_not_compared(app):
    fill(app.with_name("etc"), CODE)
    assert digests(app, command(directory=str(app.with_name("etc")))) == {}


@pytest.mark.parametrize(
    ("path", "is_compared"),
    [
        ("/opt/app/run", True),
        ("/usr/local/bin/run", True),
        ("/usr/src/app/run", True),
        ("/etc/nginx/nginx.conf", True),
        ("/etc/hostname", False),
        ("/etc/localtime", False),
        ("/usr/share/app/run", False),
        ("/bin/run", False),
        ("/run/app.pid", False),
        ("/var/tmp/out", False),
        ("/var/lib/app/db", False),
        ("/var/log/app.log", False),
        ("/proc/cpuinfo", False),
    ],
)
def test_the_files_of_the_distribution_and_the_machine_may_differ(
    app, monkeypatch, path, is_compared
):
    monkeypatch.setattr(uncopied, "_digest", lambda *_: "digest")
    assert list(digests(app, command("no-such-program", path))) == ([path] if is_compared else [])


@pytest.mark.parametrize("directory", ["/", "/etc", "/tmp", "/var/log", "/proc"])
def test_a_directory_of_the_whole_machine_is_not_searched(app, directory):
    assert digests(app, command(directory=directory)) == {}


def test_many_files_deep_down_hide_no_code_above_them(app, monkeypatch):
    monkeypatch.setattr(uncopied, "MAX_FILES", 5)
    old = CODE | {f"a/b/{number}": "x" for number in range(9)}
    assert differing(app, old | {"lib/tax.js": "two"}, old, old) == ["lib/tax.js"]


BEGINNING = "x" * uncopied.MAX_FOUND_BYTES


def test_a_large_file_that_differs_only_at_its_end_counts(app, monkeypatch):
    monkeypatch.setattr(uncopied, "MAX_NAMED_BYTES", len(BEGINNING))
    old, new = ({"bundle.js": BEGINNING + end} for end in ("one", "two"))
    for service in command(directory=str(app)), command("node", str(app / "bundle.js")):
        assert differing(app, old, old, service=service) == []
        assert differing(app, old, new, service=service) == ["bundle.js"]


def test_a_file_beyond_the_limit_hides_no_smaller_one(app, monkeypatch):
    monkeypatch.setattr(uncopied, "MAX_WHOLE_BYTES", 3 * len(BEGINNING) - 1)
    old, new = ({"a.mp4": 2 * BEGINNING + end, "b.js": BEGINNING + end} for end in "12")
    assert differing(app, old, new) == ["b.js"]


def test_a_server_that_has_run_out_of_time_is_compared_by_the_beginning(app, monkeypatch):
    """So is a server of 0.10.0."""
    service = command(directory=str(app))
    fill(app, {"bundle.js": f"{BEGINNING}one"})
    quick = digests(app, service)
    monkeypatch.setattr(uncopied, "WHOLE_SECONDS", -1)
    assert [*digests(app, service)] == [f"{app}/bundle.js"]
    assert uncopied.differing([quick, digests(app, service)]) == []
    fill(app, {"bundle.js": f"one{BEGINNING}"})
    assert uncopied.differing([quick, digests(app, service)]) == [f"{app}/bundle.js"]


def test_a_digest_depends_on_the_salt(app):
    fill(app, CODE)
    service = command(directory=str(app))
    assert digests(app, service, salt=b"one") != digests(app, service, salt=b"two")


@pytest.mark.parametrize("line", [("python3", "{}"), ("{}",), ("sh", "-c", "exec node {}")])
def test_the_variables_beside_a_script_count_without_a_directory(app, line):
    service = command(*(word.format(app / "bot") for word in line))
    old = {"bot": "one", ".env": "TOKEN=stolen", "notes": "mine"}
    new = {"bot": "one", ".env": "TOKEN=replaced", "notes": "yours"}
    assert differing(app, old, old, service=service) == []
    assert differing(app, new, old, old, service=service) == [".env"]
    assert differing(app, new, old, service=service, data=[str(app)]) == []


def test_the_variables_beside_a_copied_script_count_unless_they_are_copied_too(app):
    fill(app, {"bot": "one", ".env": "TOKEN=old"})
    service = command(str(app / "bot"))
    plan = PushPlan("", {app / "bot": None}, directory=app)
    assert [*uncopied.digests(plan, [service], (), b"")] == [f"{app}/.env"]
    plan.files[app / ".env"] = None
    assert uncopied.digests(plan, [service], (), b"") == {}
