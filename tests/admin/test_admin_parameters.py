"""The fast one-step decoder of requests gives exactly the same results as the general one."""

import json
import re
from collections.abc import Iterator
from typing import Any

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from nefia.admin import parser
from nefia.admin.actions.table import ACTIONS
from nefia.admin.parser import parse_carefully, parse_request
from nefia.admin.protocol import AdminRequest, BadLine
from nefia.api.cluster import TOPICS
from nefia.api.parameters import MAX_NESTING, parameters_of, wire_type
from nefia.api.queue import QueuePush, QueuePushMany, TaskParams
from nefia.state.records import TaskState
from tools.declarations import label

VALUES = (
    "null", "true", "false", "nul", "", "NaN", "{}", "[]", "[[]]", '{"a":1}', '{"a":"b"}',
    '{"a":"\\ud800"}', '{"a":{"b":1,"b":[2]},"a":null}', "[1.0,1e2,-0.0,1E-7]", "[1e400]", "[1,]",
    '["role"]', '["role","rule"]', "[1]", '[{"payload":1}]', '[{"payload":1},{}]', '[{"host":"h"}]',
    # Numbers.
    "0", "-0", "1", "7", "1000", "1001", "-1", "01", "1.", "+1", "1.0", "-0.0", "1.5", "1e2",
    *[str(sign * (2**bits + more)) for bits in (31, 53, 63, 64) for more in (-1, 0, 1)
      for sign in (-1, 1)],
    "1e400", "9" * 400, "1" * 5_000,
    # Text.
    '""', '"a"', '"\\u0061"', '"\\/"', '"\\x"', '"\u4e16"', '"\x7f"', '"\\u0000"', '"\n"', "'a'",
    '"_"', '"_own"', '"\\u005fown"', '"own_"', '"\\ud800"', '"\\udc00"', '"\\ud83d\\ude00"',
    *[json.dumps(character * size) for size in (128, 129, 200, 201, 256, 257)
      for character in "x\u4e16"],
    *[json.dumps(word) for word in (*TaskState, *TOPICS, "linearizable", "local", "eventual")],
    # Durations.
    '"0"', '"0s"', '"1us"', '"1.5s"', '"30"', '"-1s"', '"1h0m0.0001s"', '"1h"', '"1h1ms"',
    '"9999999h"',
    # Levels, and brackets.
    *[text for levels in range(MAX_NESTING - 5, MAX_NESTING + 2)
      for text in ("[" * levels + "]" * levels, f"[{','.join(['[]'] * levels)}]")],
)  # fmt: skip
"""Values as they may appear in a line."""

RIGHT = {
    "any JSON": "1",
    "integer": "1",
    "object": "{}",
    "`cancelled` or `dead`": '"dead"',
    "`leased` or `pending`": '"pending"',
    "list of object": '[{"payload":1}]',
    "list of string": '["1"]',
}
RIGHT_BY_NAME = {"peers": '[{"name":"a","public_key":"k"}]', "default": '"none"', "to": '["hub"]'}
ASSIGNMENTS = {"assignments": '[{"device":"a","person":"b"}]'}
RIGHT_BY_NAME |= {"included": '["a"]', "sha256": f'"{"0" * 64}"'}
RIGHT_BY_ACTION = {
    "portal_namesakes": {"people": '["1"]'},
    "data_accept": {"directories": '[{"path":"/a"}]', "token": json.dumps("0" * 32)},
    "backup_max_age": {"max_age": '"24h"'},
    "lifetime_preview": {"lifetime": '"24h"'},
    "portal_access_who": {"to": '"hub"'},
    "person_assign_many": ASSIGNMENTS,
    "portal_assign_many": ASSIGNMENTS,
    "portal_invite_many": {"guests": '[{"name":"a"}]'},
    "portal_invite_person": {"person": '"1"'},
    "tunnel_invite": {"person": '"1"'},
    "portal_move_people": {"people": '["1"]'},
    "portal_newcomers": {"devices": '{"1": "1"}'},
    "identify": {"via": '"MCP"'},
    "queue_set": {"queue": '"q"', "key_lifetime": '"5m"'},
    "queue_remove_all": {"state": '"done"'},
    "tunnel_access_check": {"address": '"10.1.0.1"', "ports": '"53/udp"'},
    "tunnel_access_apply": {"policy": '{"default":"none","names":{"a":["::1"]}}'},
    "tunnel_dns_name": {"name": '"a"'},
    "tunnel_access_name": {"name": '"a"', "networks": '["::1"]'},
    "tunnel_access_who": {"to": '"hub"'},
    "tunnel_log_keep": {"retention": '"24h"'},
}


def forms(action: str) -> list[type]:
    declared = ACTIONS[action]
    return [declared, QueuePushMany] if declared is QueuePush else [declared]


def known(action: str) -> list[str]:
    return sorted({name for form in forms(action) for name in parameters_of(wire_type(form))})


def least(form: type) -> dict[str, str]:
    """Return the required parameters only."""
    usual = {
        name: RIGHT_BY_NAME.get(name) or RIGHT.get(label(each.type), '"1"')
        for name, each in parameters_of(form).items()
        if each.required
    }
    return usual | RIGHT_BY_ACTION.get(getattr(form, "action", ""), {})


def written(members: dict[str, str]) -> str:
    return "{" + ",".join(f'"{name}":{value}' for name, value in members.items()) + "}"


def alone(action: str) -> Iterator[str]:
    """Yield lines that are minimal except for one value."""
    for form in forms(action):
        members = {"action": json.dumps(action)} | least(form)
        names = [*known(action), "seq", "action", "other"]
        yield from (written(members | {name: value}) for name in names for value in VALUES)
    if action == "queue_push":
        names = [*parameters_of(TaskParams), "other", "forward"]
        tasks = [least(TaskParams) | {name: value} for name in names for value in VALUES]
        yield from (f'{{"action":"queue_push","tasks":[{written(task)}]}}' for task in tasks)


@st.composite
def lines(draw: st.DrawFn) -> bytes:
    """Draw any parameters in any order, some of them twice, and occasionally something else."""
    action = draw(st.just("queue_push") | st.sampled_from(sorted(ACTIONS)))
    values = st.sampled_from(VALUES) | st.sampled_from(['"a"', '"7"', "7", "true", '"1s"'])
    members = [
        (name, draw(values))
        for name in draw(st.lists(st.sampled_from([*known(action), "seq"]), max_size=4))
    ]
    members += least(draw(st.sampled_from(forms(action)))).items()
    members = draw(st.permutations([*members, ("action", json.dumps(action))]))
    space = draw(st.sampled_from(["", "", " ", "\t", "\r", "\x0c", "\u00a0"]))
    text = f",{space}".join(f'"{name}":{space}{value}' for name, value in members)
    line = f"{{{text}}}{space}".encode()
    if draw(st.integers(0, 9)):
        return line
    cut = draw(st.integers(0, len(line)))
    return line[:cut] + draw(st.binary(max_size=2)) + line[cut:]


def told(parsed: AdminRequest | BadLine) -> str:
    """Return all observable parts of the result. It distinguishes -0.0, 0 and false."""
    if isinstance(parsed, BadLine):
        return repr((parsed.seq, parsed.error.to_json()))
    return repr(parsed)


@pytest.mark.release
@pytest.mark.parametrize("name", ACTIONS)
def test_both_decoders_agree_on_each_value(name: str) -> None:
    for line in alone(name):
        assert told(parse_request(line.encode())) == told(parse_carefully(line.encode()))


@given(lines())
@example(b'{"action":"queue_push","payload":1,"queue":"default","tasks":[{"payload":1}]}')
@example(b'{"action":"queue_push","tasks":[{"payload":1}],"queue":"default"}')
@example(b'{"action":"queue_push","action":"status","payload":1}')
@example(b'{"action":"status","action":"queue_push","payload":1}')
@example(b'{"action":"queue_push","payload":1,"payload":{"a":1,"a":2},"queue":7,"queue":"q"}')
@example(b'{"action":"queue_ack","id":"1","token":1.0}')
@example(b'{"action":"queue_push","payload":[1.0,1e2,-0.0,1E-7,"\\u00e9\\/"],"seq":1.0}')
def test_both_decoders_agree_on_combined_values(line: bytes) -> None:
    assert told(parse_request(line)) == told(parse_carefully(line))


@pytest.mark.parametrize(
    ("given", "message"),
    [
        ({"priority": True}, '"priority" must be an integer, not true'),
        ({"queue": ""}, '"queue" must be a string that is not empty, not ""'),
        ({"host": "\ud800"}, '"host" must be valid Unicode, not "\\ud800"'),
        ({"delay": 5}, '"delay" must be a duration such as "30s" or "1m30s", not 5'),
        ({"hots": "h"}, 'unknown parameter "hots"'),
    ],
)
def test_a_mistake_is_named_with_its_place(given, message) -> None:
    task = {"payload": "\ud800"} | given
    for fields, place in ((task, ""), ({"tasks": [{"payload": 1}, task]}, 'in "tasks[1]": ')):
        error = parse_request(json.dumps({"action": "queue_push"} | fields).encode()).error
        assert error.message == place + message
        assert error.hint == ('did you mean "host"?' if "hots" in given else "")


def test_every_integer_has_bounds() -> None:
    """MessagePack holds only 64 bits."""
    for form in (form for action in ACTIONS for form in forms(action)):
        for bounds in re.findall(r"IntType\(.*?\)", repr(parameters_of(form))):
            assert not re.search("[gl]e=None", bounds), form


USUAL: list[dict[str, Any]] = [
    {"action": "queue_push", "payload": {"n": [1, None, "x"]}, "priority": 3, "delay": "1.5s"},
    {"action": "queue_push", "tasks": [{"payload": 1, "queue": "q"}], "request_id": "r"},
    {"action": "queue_claim", "worker": "w", "wait": "30s", "limit": 5, "queue": ""},
    {"action": "queue_extend", "id": "1", "token": 2**62, "lease": "1m"},
    {"action": "queue_ack", "id": "1", "token": 7, "result": {"a": "b"}, "forward": True},
    {"action": "queue_fail", "id": "1", "token": 7, "error": "e", "retry_after": "1s"},
    {"action": "queue_list", "state": "leased", "cursor": "x", "consistency": "local"},
    {"action": "session_open", "host": "h", "labels": {"a": "b"}, "seq": "a"},
    {"action": "add_peer", "id": "n", "addr": "h:1", "wait": False, "reason": "why", "seq": 1.5},
    {"action": "watch", "events": ["role", "queue"]},
    {"action": "status", "seq": 2**70},
]


def refuse(line: bytes) -> AdminRequest:
    raise AssertionError(line)


@pytest.mark.parametrize("raw", USUAL, ids=[str(raw["action"]) for raw in USUAL])
def test_usual_requests_take_the_fast_path(
    raw: dict[str, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    line = json.dumps(raw).encode()
    careful = parse_carefully(line)
    monkeypatch.setattr(parser, "parse_carefully", refuse)
    assert told(parse_request(line)) == told(careful)


@pytest.mark.parametrize("name", ACTIONS)
def test_every_action_can_take_the_fast_path(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(parser, "parse_carefully", refuse)
    for form in forms(name):
        line = written({"action": json.dumps(name)} | least(form))
        assert isinstance(parse_request(line.encode()), AdminRequest)
