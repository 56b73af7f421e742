"""Reads the fixtures of a release, and checks today's code against what that release answered."""

import json
import re
import tarfile
from contextlib import closing

import msgspec

from nefia.base.errors import NefiaError
from nefia.node.replication.applier import Applier
from nefia.raft.configuration import Configuration, Member
from nefia.state import codec
from nefia.state.machine import Machine
from nefia.storage.snapshot import backup
from nefia.storage.wal.log_files import DIRECTORY, LogFiles
from tests import PLAIN_FILES
from tests.lab.cluster import all_tasks
from tests.releases import FIXTURES
from tests.releases.record import TAIL_QUEUES
from tests.waiting import until

ALL_BYTES = 1 << 30
TRANSIENT = frozenset(
    {"no_daemon", "no_leader", "no_quorum", "not_leader", "overloaded", "shutting_down", "timeout"}
)
NEW_TASK_FIELDS = ("schedule", "ending")
_INSTANT = re.compile(r"\d{4}-\d\d-\d\dT[\d:.]+Z")


def unpack(release, directory):
    with tarfile.open(FIXTURES / release / "cluster.tar.xz") as archive:
        archive.extractall(directory, **PLAIN_FILES)


def answers(release):
    return json.loads((FIXTURES / release / "answers.json").read_text())


def machine_of(snapshot):
    with backup.opened(snapshot) as (_, records):
        return Machine.from_records(records)


def records_of(machine):
    return [record for _, record in machine.snapshot_records()]


def stored_in(data_dir):
    with closing(LogFiles(data_dir / DIRECTORY)) as log:
        return log.load(ALL_BYTES)


def replay(machine, entries):
    """Apply those of `entries` that follow the machine's state."""
    applier = Applier(machine, codec.FEATURES)
    for entry in entries:
        if entry.index > machine.applied_index:
            assert applier.decoder.why_unsupported(entry.index, entry.payload) == ""
            applier.apply_to(machine, entry)
    return machine


def batch_byte(release):
    """The type byte that the release's entries have in today's log."""
    return codec.FORMAT3_BATCH_BYTE if release == "e82f0cb" else codec.BATCH_BYTE


def check_stories(encoded, type_byte):
    """Replay each story from the start, and from each state that the release wrote.

    Returns how many states were compared.
    """
    compared = 0
    for story in msgspec.msgpack.decode(encoded):
        machines = [Machine()]
        for index, (payload, written) in enumerate(story, 1):
            for machine in machines:
                _take_step(machine, index, payload, type_byte)
            if written is not None:
                expected = codec.RECORDS.decode_all(written)
                resumed = Machine.from_records([("", record) for record in expected])
                for machine in machines:
                    assert records_of(machine) == expected, f"after entry {index}"
                    assert machine.digest() == resumed.digest()
                    compared += 1
                machines[1:] = [resumed]
    return compared


def _take_step(machine, index, payload, type_byte):
    if isinstance(payload, int):
        member = Member("node-1", "10.99.0.1:9700", voter=True, features=payload)
        machine.configure(index, 1, Configuration([member]))
    else:
        machine.apply(index, codec.decode_batch(type_byte + payload[1:]).changes)


def without_instants(value):
    """Instants are shown as wall-clock time, which moves while the cluster is stopped."""
    return json.loads(_INSTANT.sub("instant", json.dumps(value)))


def as_released(value):
    """Return an answer without the fields that tasks have gained since the last release."""

    def strip(fields):
        is_task = "max_attempts" in fields
        return {key: it for key, it in fields.items() if not (is_task and key in NEW_TASK_FIELDS)}

    return json.loads(json.dumps(without_instants(value)), object_hook=strip)


def check_listings(daemon, expected):
    """The daemon lists the release's sessions, tasks and keys, besides an uncommitted tail's."""
    tasks = [task for task in all_tasks(daemon) if task["queue"] not in TAIL_QUEUES]
    sessions = daemon.call("session_list", consistency="local")["sessions"]
    assert as_released(tasks) == as_released(expected["tasks"])
    assert without_instants(sessions) == without_instants(expected["sessions"])
    if "keys" in expected:
        assert answer_to(daemon, "kv_list", {}) == expected["keys"]


def answer_to(daemon, action, params):
    """Return the leader's answer or refusal, which may take another election on a busy machine."""

    def ask():
        try:
            return daemon.call(action, forward=True, **params)
        except NefiaError as error:
            return None if error.code in TRANSIENT else {"error": error.code}

    return until(ask, f"an answer to {action}")


def check_requests(leader, expected):
    """Every request that is repeated under its id gets the answer that the release gave."""
    for request in expected["requests"]:
        answer = answer_to(leader, request["action"], request["params"])
        if request["action"] == "queue_push" and request["answer"].get("changed") is False:
            # From 0.11.0 on, the task that held the key is shown as it is now.
            assert answer["changed"] is False
            assert answer["task"]["id"] == request["answer"]["task"]["id"]
        else:
            assert as_released(answer) == as_released(request["answer"]), (request, answer)


def check_tokens(leader, expected):
    """Workers can finish what they claimed from the release."""
    leased = [task for task in expected["tasks"] if task["state"] == "leased"]
    assert leased
    for task in leased:
        params = {"id": task["id"], "token": task["token"], "request_id": f"ack-{task['id']}"}
        assert answer_to(leader, "queue_ack", params)["task"]["state"] == "done"
