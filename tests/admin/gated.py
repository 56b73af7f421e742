"""Requests that pass through the gate for workers."""

import json

from nefia.admin.parser import parse_request
from nefia.admin.protocol import AdminRequest
from nefia.admin.worker_gate import WorkerGate

QUEUES = {"1": "build", "2": "reports", "3": "payroll", "4": "_reactor"}
"""The queue of each task. The gate grants claims for the first, and pushes for the second."""


async def through_gate(request, *, local=QUEUES, leader_error=None, prefixes=(), **options):
    """Return "passed" if the request reaches the daemon's handler, and else the gate's error."""
    results = []

    async def ask_leader(line):
        if leader_error is not None:
            return json.dumps({"ok": False, "error": leader_error.to_json()}).encode()
        task = {"queue": QUEUES[json.loads(line)["id"]]}
        return json.dumps({"ok": True, "result": {"task": task}}).encode()

    gate = WorkerGate(
        lambda _, reply: reply("passed"),
        ask_leader,
        local.get,
        ["build"],
        ["reports"],
        prefixes,
        **options,
    )
    await gate(request, results.append)()
    [result] = results
    return result


def parsed(action, **params):
    request = parse_request(json.dumps({"action": action, **params}).encode())
    assert isinstance(request, AdminRequest), request
    return request


def to(queue):
    return {"payload": 1, "queue": queue}
