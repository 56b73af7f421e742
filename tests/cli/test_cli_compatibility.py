"""Flags that scripts give, and output that they read."""

import pytest

from tests.cli.fake_daemon import TASK, ask, run
from tests.diagnosis import statuses

ADD = ("cluster", "add-peer", "node-2", "--addr", "10.0.0.2:9700")
REMOVE = ("cluster", "remove-peer", "node-2")


def test_a_change_is_forwarded_without_a_flag(tmp_path):
    answer = {"task": TASK, "changed": True}
    result, request = ask(tmp_path, "queue_push", answer, "queue", "push", "1")
    assert (result.exit_code, request.forward) == (0, True)


@pytest.mark.parametrize("flags", [(), ("--forward",)])
@pytest.mark.parametrize(("action", "words"), [("add_peer", ADD), ("remove_peer", REMOVE)])
def test_a_change_of_members_is_forwarded_only_with_the_flag(tmp_path, action, words, flags):
    result, request = ask(tmp_path, action, {"changed": True}, *words, *flags)
    assert (result.exit_code, request.forward) == (0, bool(flags))


@pytest.mark.parametrize(("flags", "order"), [((), None), (("--order", "oldest"), "oldest")])
def test_a_claim_names_an_order_only_when_given_one(tmp_path, flags, order):
    """An older daemon refuses the parameter."""
    _, request = ask(tmp_path, "queue_claim", {"task": None}, "queue", "claim", *flags)
    assert request.raw.get("order") == order


def test_a_wide_status_shows_no_json(tmp_path):
    links = [{"name": "eth0", "to": ["b", "c"]}]
    status = statuses.sent(statuses.status(statuses.BOTH)) | {"links": links, "no": {}}
    result, _ = ask(tmp_path, "status", status, "cluster", "status", "-o", "wide")
    lines = [" ".join(line.split()) for line in result.stdout.splitlines()]
    assert f"Disk Free Bytes: {2**40}" in lines
    assert not {*"{["} & {*result.stdout}
    assert lines[-3:] == [
        "Links 1 Name: eth0",
        "Links 1 To: b, c",
        "No: -",
    ]


def test_config_check_takes_a_file(tmp_path):
    path = tmp_path / "candidate.yaml"
    path.write_text("priority: 1\n")
    assert run("config", "check", str(path)).stdout == f"{path} is correct.\n"
    path.write_text("priorty: 1\n")
    refused = run("config", "check", str(path))
    assert (refused.exit_code, "priorty" in refused.stderr) == (2, True)
    missing = run("config", "check", str(tmp_path / "none.yaml"))
    assert (missing.exit_code, "none.yaml" in missing.stderr) == (2, True)
