"""What the diff of a push notices, and what a member of the last release makes of a bundle."""

import json
from pathlib import Path

import msgspec
import pytest

from nefia.config.files.sets import Entry, FileSet
from nefia.config.parsing.services_block import services_in, with_services_of
from nefia.config.push.bundle import Bundle, Origin
from nefia.config.push.changes import _redacted, describe
from nefia.config.push.plan import PushPlan
from nefia.config.service_files import File


def reactor(payload):
    return (
        "services:\n- name: r\n  kind: reactor\n  rules:\n  - name: a\n    do:\n"
        f"    - {{action: enqueue, queue: q, payload: {payload}}}\n"
    )


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("{a: 1}", "{a: true}"),
        ("{a: false}", "{a: 0}"),
        ("{a: 1}", "{a: &x true}"),
        ("{a: 1}", "{a: 1.0}"),
        ("{a: 1}", "{a: '1'}"),
        ("{a: 1, b: 2}", "{b: 2, a: 1}"),
    ],
)
def test_a_change_that_python_takes_for_none_is_shown_and_made(old, new):
    merged = with_services_of(reactor(old), reactor(new))
    assert repr(services_in(merged)) == repr(services_in(reactor(new)))
    assert describe(PushPlan(reactor(old), {}), PushPlan(merged, {}))[0] == "service r: changed"


def test_the_diff_of_file_sets_hides_secrets_and_shows_what_root_would_run():
    def plan(content, user="root", **keys):
        entries = {
            "/srv/open": Entry("file", b"stats auth admin:" + content, 0o644, user, "root"),
            "/srv/closed": Entry("directory", b"", 0o700, "root", "root"),
            "/srv/closed/a": Entry("file", content, 0o644, "root", "root"),
        }
        return PushPlan("", {}, file_sets=(FileSet("web", tuple(entries), entries, **keys),))

    after = plan(b"SECRET", "www", validate=("check", "it"), env=(("A", "SECRET"),))
    assert describe(plan(b"old"), after) == [
        "file /srv/open: changed, mode 0644, owner www:root",
        "  - stats auth admin:(hidden)",
        "  + stats auth admin:(hidden)",
        "file /srv/closed/a: changed (content hidden)",
        "files of web: validated as root by A=(hidden) check it",
    ]
    assert "  + SECRET" in describe(plan(b""), after, reveal=True)
    assert describe(after, after) == []


def test_only_file_sets_need_the_second_format():
    class Released(msgspec.Struct):
        salt: bytes
        directory: str
        services: str
        files: dict
        mode: int

    plain = Bundle(b"s", "/etc", "", {})
    released = Released(b"s", "/etc", "", {}, 0o600)
    assert plain.encode() == b"\1" + msgspec.msgpack.encode(released)
    signed = msgspec.structs.replace(plain, origin=Origin("alice", "a")).encode()
    assert (signed[0], msgspec.msgpack.decode(signed[1:], type=Released)) == (1, released)
    with_sets = msgspec.structs.replace(plain, file_sets=(FileSet("web", ("/a",), {}),))
    assert (with_sets.encode()[0], Bundle.decode(with_sets.encode())) == (2, with_sets)


def test_a_relative_path_equals_the_absolute_one_that_join_writes():
    def plan(token_file):
        services = [{"name": "r", "kind": "reactor", "token_file": token_file}]
        return PushPlan(json.dumps({"services": services}), {}, directory=Path("/etc/nefia"))

    assert describe(plan("/etc/nefia/token"), plan("token")) == []
    assert describe(plan("/etc/token"), plan("token"))


def test_a_tab_is_shown_as_spaces():
    old, new = (PushPlan("", {Path("/a"): File(it, 0o644)}) for it in (b"", b"\tlog\tglobal\n"))
    assert describe(old, new)[1:] == ["  +     log    global"]


@pytest.mark.parametrize(
    ("line", "shown"),
    [
        ('echo "$REDIS_PASSWORD $(cat /run/a)"', 'echo "$REDIS_PASSWORD $(cat /run/a)"'),
        ("set $password hunter2", "set $password (hidden)"),
        ("requirepass $(hunter2", "requirepass (hidden)"),
    ],
)
def test_a_shells_command_is_not_taken_for_a_password(line, shown):
    assert _redacted(line) == shown
