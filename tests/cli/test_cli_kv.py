"""`nefia kv` and `nefia.Client().kv` against a fake daemon."""

import json
import os
import subprocess
import sys
from decimal import Decimal

import pytest

import nefia
from nefia.base.errors import (
    InvalidArgument,
    LeaseLost,
    NoLeader,
    NotFound,
    OutcomeUnknown,
    Permission,
)
from nefia.client import kv_client
from nefia.state.records import KvRefusal
from tests.cli.fake_daemon import FakeDaemon, ask, run, sent

WRITTEN = {"key": "k", "version": 8}
AWKWARD = "two\r\nlines \x00\x1b[31m é \U0001f600\n\n"


@pytest.fixture(autouse=True)
def outside_a_service(monkeypatch):
    for name in ("NEFIA_TERM", "NEFIA_SOCKET", "NEFIA_OWN_SOCKET", "NEFIA_OWN_WORKER_SOCKET"):
        monkeypatch.delenv(name, raising=False)


@pytest.fixture
def short_pauses(monkeypatch):
    monkeypatch.setattr("nefia.cli.framework.RETRY_SECONDS", 0.001)


def in_turn(*answers):
    left = list(answers)
    return lambda request: left.pop(0)


@pytest.mark.parametrize("value", ["", "1042", AWKWARD])
def test_a_value_passes_stdin_and_stdout_exactly(tmp_path, value):
    _, request = ask(tmp_path, "kv_put", WRITTEN, "kv", "put", "k", "-", stdin=value.encode())
    assert request.params.value == value
    (tmp_path / "admin.sock").unlink()
    result, _ = ask(tmp_path, "kv_get", {"value": value}, "kv", "get", "k")
    assert result.stdout_bytes == value.encode()


@pytest.mark.parametrize(
    ("content", "code"), [(b"\xff", "invalid_argument"), (b"x" * (2**16 + 1), "too_large")], ids=len
)
def test_stdin_that_is_no_small_text_is_refused(content, code):
    assert run("kv", "put", "k", "-", stdin=content).stderr.startswith(f"error: {code}:")


@pytest.mark.parametrize("option", ["--if-version", "--term"])
@pytest.mark.parametrize("number", ["-1", "seven"])
def test_a_version_or_term_must_be_a_natural_number(option, number):
    result = run("kv", "put", "k", "v", option, number)
    assert result.exit_code == 2
    assert f"Invalid value for '{option}'" in result.stderr


def test_put_gives_the_new_version(tmp_path):
    words = "kv", "put", "k", "v", "--if-version", "0", "-o", "json"
    result, request = ask(tmp_path, "kv_put", WRITTEN, *words)
    assert sent(request) == {"key": "k", "value": "v", "if_version": 0}
    assert json.loads(result.stdout) == WRITTEN


@pytest.mark.parametrize(
    ("variable", "options", "keywords", "term"),
    [
        ("", [], {}, None),
        ("7", [], {}, 7),
        ("0", [], {}, 0),  # The guard gives it to commands whose term is unknown.
        ("7", ["--term", "9"], {"term": 9}, 9),
        ("7", ["--unfenced"], {"fenced": False}, None),
    ],
)
def test_a_write_carries_its_term(tmp_path, monkeypatch, variable, options, keywords, term):
    monkeypatch.setenv("NEFIA_TERM", variable)
    with FakeDaemon(tmp_path, kv_put=WRITTEN, kv_delete=WRITTEN) as daemon:
        run("kv", "put", "k", "v", *options)
        run("kv", "delete", "k", *options)
        nefia.Client().kv.put("k", "v", **keywords)
        nefia.Client().kv.delete("k", **keywords)
    assert [each.params.term for each in daemon.requests] == [term] * 4


@pytest.mark.parametrize(
    ("variable", "options"), [("seven", []), ("-1", []), ("7", ["--term", "7", "--unfenced"])]
)
def test_an_unclear_term_writes_nothing(monkeypatch, variable, options):
    monkeypatch.setenv("NEFIA_TERM", variable)
    assert run("kv", "put", "k", "v", *options).stderr.startswith("error: invalid_argument:")


@pytest.mark.usefixtures("short_pauses")
def test_a_write_that_was_retried_into_the_next_term_says_lease_lost(tmp_path):
    answers = in_turn(OutcomeUnknown("?"), NoLeader("none"), LeaseLost("over"))
    with FakeDaemon(tmp_path, kv_put=answers) as daemon:
        result = run("kv", "put", "k", "v")
    assert result.stderr.startswith("error: lease_lost:")
    assert len({each.request_id for each in daemon.requests}) == 1


@pytest.mark.usefixtures("short_pauses")
def test_only_a_missing_key_gives_the_default(tmp_path):
    with FakeDaemon(tmp_path, kv_get=NotFound("no key")) as daemon:
        assert run("kv", "get", "k").stderr.startswith("error: not_found:")
        shown = json.loads(run("kv", "get", "k", "--default", "0", "-o", "json").stdout)
        assert shown == {"key": "k", "value": "0", "version": 0}
        assert nefia.Client().kv.get("k", default="") == nefia.KeyValue("k", "", 0)
        daemon.answers["kv_get"] = in_turn(NoLeader("none"), {"value": "1042"})
        assert run("kv", "get", "k", "--default", "0").stdout == "1042"


@pytest.mark.usefixtures("short_pauses")
@pytest.mark.parametrize("form", ["table", "json"])
def test_a_list_waits_out_an_election(tmp_path, form):
    page = {"entries": [{"key": "k", "value": "1042", "version": 8}]}
    with FakeDaemon(tmp_path, kv_list=in_turn(NoLeader("none"), page)):
        assert "1042" in run("kv", "list", "-o", form).stdout


@pytest.mark.release
@pytest.mark.parametrize(
    "command",
    [
        "kv put k -",
        pytest.param("restore -", marks=pytest.mark.release),
        pytest.param("mcp serve", marks=pytest.mark.release),
    ],
)
def test_a_closed_stdin_is_no_empty_input(tmp_path, command):
    script = f'exec "$0" -m nefia {command} --state-dir "$1" <&-'
    with FakeDaemon(tmp_path, kv_put=WRITTEN) as daemon:
        argv = ["sh", "-c", script, sys.executable, tmp_path]
        done = subprocess.run(argv, capture_output=True, text=True)
    assert done.stderr.startswith("error: invalid_argument: stdin is closed")
    assert daemon.requests == []


def test_deleting_a_missing_key_fails_unless_that_is_allowed(tmp_path):
    with FakeDaemon(tmp_path, kv_delete=NotFound("no key")):
        assert run("kv", "delete", "k").exit_code == 1
        assert run("kv", "delete", "k", "--if-needed").exit_code == 0
        nefia.Client().kv.delete("k", missing_ok=True)
        with pytest.raises(NotFound):
            nefia.Client().kv.delete("k")


def test_a_list_follows_its_pages(tmp_path):
    def page(request):
        key = "a/2" if request.params.cursor else "a/1"
        entry = {"key": key, "value": "x\ny", "version": 3}
        return {"entries": [entry], "cursor": None if request.params.cursor else key}

    with FakeDaemon(tmp_path, kv_list=page) as daemon:
        table = run("kv", "list", "a/", "--local")
        whole = json.loads(run("kv", "list", "a/", "--local", "-o", "json").stdout)
        listed = list(nefia.Client().kv.list("a/", local=True))
    assert table.stdout.split() == ["KEY", "VERSION", "VALUE", "a/1", "3", '"x\\ny"']
    assert [each["key"] for each in whole["entries"]] == ["a/1", "a/2"]
    assert [each.key for each in listed] == ["a/1", "a/2"]
    assert {(each.params.prefix, each.consistency) for each in daemon.requests} == {("a/", "local")}


def test_an_empty_value_is_not_listed_as_a_dash(tmp_path):
    entries = [{"key": "a", "value": "", "version": 1}, {"key": "b", "value": "-", "version": 2}]
    result, _ = ask(tmp_path, "kv_list", {"entries": entries, "cursor": None}, "kv", "list")
    assert result.stdout.split()[3:] == ["a", "1", '""', "b", "2", "-"]


def test_a_negative_value_is_told_to_follow_two_dashes(tmp_path):
    refused = run("kv", "put", "k", "-5")
    assert refused.exit_code == 2
    assert "Write -- before" in refused.stderr
    _, request = ask(tmp_path, "kv_put", WRITTEN, "kv", "put", "k", "--", "-5")
    assert request.params.value == "-5"


@pytest.mark.parametrize("value", [0, b"0", Decimal(0)])
def test_a_value_and_a_default_must_be_text(value):
    kv = nefia.Client(timeout=0.01).kv
    with pytest.raises(InvalidArgument, match="value must be text"):
        kv.put("k", value)
    with pytest.raises(InvalidArgument, match="default must be text"):
        kv.get("k", default=value)


def test_a_wrong_term_is_not_blamed_on_a_successor_that_may_not_exist():
    error = KvRefusal("lease_lost", "The write is from term 999.").to_error()
    assert "taken over" not in error.hint


class TestInAService:
    @pytest.fixture
    def own(self, tmp_path, monkeypatch):
        """The state directory of the daemon that has started the service."""
        own = tmp_path / "own"
        own.mkdir()
        monkeypatch.delenv("NEFIA_STATE_DIR")
        monkeypatch.setenv("NEFIA_OWN_SOCKET", str(own / "admin.sock"))
        return own

    def test_it_finds_its_own_daemon_unless_it_names_another(self, own, tmp_path, monkeypatch):
        with (
            FakeDaemon(own, kv_get={"value": "own"}),
            FakeDaemon(tmp_path, kv_get={"value": "named"}),
        ):
            assert run("kv", "get", "k").stdout == "own"
            assert nefia.Client().kv.get("k").value == "own"
            assert run("kv", "get", "k", "--state-dir", str(tmp_path)).stdout == "named"
            assert nefia.Client(tmp_path / "admin.sock").kv.get("k").value == "named"
            monkeypatch.setenv("NEFIA_STATE_DIR", str(tmp_path))
            assert run("kv", "get", "k").stdout == "named"

    def test_a_user_without_any_socket_is_told_what_to_grant(self, own, monkeypatch):
        monkeypatch.setattr(kv_client, "is_denied", lambda socket: True)
        with pytest.raises(Permission) as refused:
            nefia.Client().kv.get("k")
        assert "queues: and keys:" in refused.value.hint

    def test_a_worker_with_its_own_user_still_gets_the_workers_socket(self, own, monkeypatch):
        monkeypatch.setattr(kv_client, "is_denied", lambda socket: True)
        monkeypatch.setenv("NEFIA_STATE_DIR", str(own))
        monkeypatch.setenv("NEFIA_OWN_WORKER_SOCKET", str(own / "workers.sock"))
        assert kv_client.socket_of_service(os.environ) == own / "workers.sock"

    @pytest.mark.release
    @pytest.mark.slow
    def test_get_imports_only_what_it_needs(self, own):
        program = (
            "import atexit, sys; from nefia.cli import main; "
            "atexit.register(lambda: print('', *sys.modules)); main()"
        )
        with FakeDaemon(own, kv_get={"value": "1042"}):
            argv = [sys.executable, "-c", program, "kv", "get", "k"]
            done = subprocess.run(argv, capture_output=True, text=True, env=os.environ)
        value, *modules = done.stdout.split()
        assert value == "1042", done.stderr
        unneeded = {"nefia.config", "nefia.api.cluster", "nefia.api.queue", "nefia.api.hub.tunnels"}
        assert {"attrs", *unneeded}.isdisjoint(modules)
