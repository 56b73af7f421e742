"""Each Python program of the manual, on real daemons, with a switchover and with an exception."""

import json
import os
import re
import subprocess
import sys
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

import nefia
from tests import ROOT
from tests.lab.cluster import all_tasks, new_cluster
from tests.lab.daemon import PATIENT, Daemon
from tests.lab.observer import Check
from tests.lab.reactors import TOKEN, with_reactors
from tests.manual.contents import PAGES
from tests.manual.machines import parse
from tests.manual.pages import blocks, commands, program
from tests.waiting import until

PROGRAMS = [block for page in PAGES for block in blocks(page) if block.kind == "python"]
RUN_ELSEWHERE = {"signature.py"}
"""This is a function without a process, which test_reactor_actions.py calls."""
RUN_FROM_FILES = "docs/guides/fastapi.md"
"""This page shows files of docs/examples/, and its trial deploys their whole directory."""
MYPY_SETTINGS = """\
[mypy]
[mypy-django.*,fastapi.*,psycopg.*]
ignore_missing_imports = true
"""
"""Django has no types of its own, and FastAPI and psycopg may not be installed."""


def test_every_program_has_a_name_and_a_test():
    tests = (
        "tests/client/test_async_worker.py",
        "tests/end_to_end/test_django_worker.py",
        "tests/manual/test_programs.py",
        "tests/trials/programs/test_python.py",
    )
    own_text = "".join((ROOT / each).read_text() for each in tests)
    assert [str(each) for each in PROGRAMS if not each.program] == []
    run_by_name = [each for each in PROGRAMS if each.page != RUN_FROM_FILES]
    assert [each.program for each in run_by_name if f'"{each.program}"' not in own_text] == []


@pytest.mark.release
def test_every_program_passes_mypy(tmp_path):
    for number, each in enumerate(PROGRAMS):
        # Without FastAPI, its decorators have no types.
        allowed = "# mypy: allow-untyped-decorators\n" if "fastapi" in each.text else ""
        (tmp_path / f"{number}_{each.program}").write_text(allowed + each.text)
    # A test imports it.
    (tmp_path / "importer.py").write_text(program("docs/start/python.md", "importer.py"))
    (tmp_path / "mypy.ini").write_text(MYPY_SETTINGS)
    argv = [sys.executable, "-m", "mypy", "--strict", "--follow-imports=silent", "."]
    environment = os.environ | {"MYPYPATH": str(ROOT)}
    done = subprocess.run(argv, cwd=tmp_path, env=environment, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr


def changed(text, old, new):
    assert text.count(old) == 1, old
    return text.replace(old, new)


def service_of(page, name):
    """Return the service by which a page runs the program `name`."""
    files = [parse(each.text) for each in blocks(page) if each.kind == "yaml"]
    services = [it for each in files for it in each.get("services", ())]
    return next(it for it in services if name in str(it.get("run")))


def formed(cluster, service):
    """Return the leader and the standby, once both have this service."""
    for each in cluster.daemons:
        own = json.dumps(service).replace("/var/lib/nefia", str(each.state_dir))
        each.configure(services=[json.loads(own)])
    leader = cluster.form().wait_leader()
    [standby] = [each for each in cluster.daemons if each is not leader]
    return leader, standby


@pytest.fixture
def pair(workdir):
    with new_cluster(workdir, 2, raft=PATIENT) as cluster:
        yield cluster


@pytest.mark.end_to_end
def test_the_counter(workdir):
    page = program("docs/guides/embedding.md", "counter.py")
    fail_once = """
        if seconds == b"2":
            password = "hunter" + "2"
            raise RuntimeError("no database")"""
    apply = '        seconds = await node.apply(b"seconds")'
    text = changed(page, apply, apply + fail_once)

    class Counting(Daemon):
        def program(self):
            return [sys.executable, "-c", text, str(self.config)]

    def counted(*nodes):
        found = (re.findall(r"term \d+: (\d+) seconds", each.log_text) for each in nodes)
        return [int(number) for numbers in found for number in numbers]

    with new_cluster(workdir, 2, of=Counting, raft=PATIENT) as cluster:
        cluster.observer.waive(Check.TRACEBACK, because="the test raises an exception")
        old = cluster.form().wait_leader()
        [new] = [each for each in cluster.daemons if each is not old]
        until(lambda: 3 in counted(old), "it has started again after the exception")
        cluster.lead_with(new)
        until(lambda: counted(new), "the successor counts")

        assert counted(old, new) == sorted(set(counted(old, new)))
        assert "event=program_failed" in old.log_text
        assert "hunter2" not in old.log_text
        assert cluster.running == cluster.daemons


@pytest.mark.end_to_end
def test_the_beacon(pair, workdir):
    """The first address refuses the connection, which raises an exception in the beacon."""
    rule = {
        "name": "all",
        "match": {"type": "load"},
        "do": [{"action": "enqueue", "queue": "events"}],
    }
    urls = with_reactors(pair, rules=[rule])
    old = pair.form().wait_leader()
    [new] = [each for each in pair.daemons if each is not old]
    count = 500
    events = workdir / "events"
    events.write_text("".join(f'{{"number": {number}}}\n' for number in range(count)))
    text = program("docs/guides/reactor.md", "beacon.py")
    argv = [sys.executable, "-c", text, "load", "ws://127.0.0.1:1", *urls]
    env = os.environ | {"REACTOR_TOKEN": TOKEN}
    with events.open() as stdin, subprocess.Popen(argv, stdin=stdin, env=env) as beacon:
        try:
            until(lambda: all_tasks(old, queue="events"), "the first event has come")
            pair.lead_with(new)
            assert beacon.wait(120) == 0
        finally:
            beacon.kill()
    pair.wait_equal()
    numbers = [task["payload"]["data"]["number"] for task in all_tasks(new, queue="events")]
    assert numbers == list(range(count))


class Cloud(BaseHTTPRequestHandler):
    """The address is on `server.holder`. The first assignment fails."""

    def do_GET(self):
        if self.path.startswith("/id/"):
            self.answer(200, int(self.path.rpartition("-")[2]))
        else:
            self.answer(200, {"floating_ip": {"server": self.server.holder}})

    def do_POST(self):
        body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        if self.server.has_failed:
            self.server.holder = body["server"]
            self.answer(201, {})
        else:
            self.server.has_failed = True
            self.answer(503, {})

    def answer(self, status, value):
        self.send_response(status)
        self.end_headers()
        self.wfile.write(json.dumps(value).encode())


@pytest.fixture
def cloud():
    with ThreadingHTTPServer(("127.0.0.1", 0), Cloud) as server:
        server.holder = None
        server.has_failed = False
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield server
        server.shutdown()


@pytest.mark.end_to_end
def test_the_floating_ip(pair, cloud, workdir):
    page, name = "docs/guides/cloud-and-bgp.md", "floating_ip.py"
    (workdir / "token").write_text("token")
    mock = f"http://127.0.0.1:{cloud.server_port}"
    text = re.sub(r'https?://[^/"]+', mock, program(page, name))
    text = changed(text, '/hetzner/v1/metadata/instance-id"', '/id/" + os.environ["NEFIA_NODE_ID"]')
    text = changed(text, "/etc/nefia/hcloud-token", str(workdir / "token"))
    assert set(re.findall(r'\w+://[^/"]+', text)) == {mock}

    (workdir / name).write_text(text)
    service = json.dumps(service_of(page, name)).replace("/etc/nefia", str(workdir))
    old, new = formed(pair, json.loads(service))
    until(lambda: f"node-{cloud.holder}" == old.node_id, "the leader has the address")
    pair.lead_with(new)
    until(lambda: f"node-{cloud.holder}" == new.node_id, "the address has moved")
    assert "the cloud's API has failed; retrying" in old.log_text + new.log_text


@pytest.mark.end_to_end
@pytest.mark.parametrize("name", ["worker.py", "async_worker.py"])
def test_a_worker_finishes_its_task_in_a_switchover(pair, workdir, name):
    page = "docs/guides/queue.md"
    go_on = workdir / "go-on"
    work = '    return {"squared"'
    wait = f"""\
    import os, time
    while task.payload.get("waits") and not os.path.exists({str(go_on)!r}):
        time.sleep(0.05)
"""
    text = changed(program(page, name), work, wait + work)
    pair.observer.waive(Check.TRACEBACK, because="the worker logs the exception of a task")
    (workdir / "worker.py").write_text(text)
    service = service_of(page, "worker.py") | {"directory": str(workdir), "files": []}
    service["run"][0] = sys.executable  # It stands in for the virtual environment of the page.
    old, new = formed(pair, service)
    client = nefia.Client(new.socket)

    def push(payload):
        return client.push(payload, queue="squares", max_attempts=1)

    failed = client.wait(push({}), timeout=60)
    assert (failed.state, failed.error) == ("dead", "KeyError('number')")

    slow = push({"number": 7, "waits": True})
    until(lambda: client.task(slow.id).state == "leased", "the task has begun")
    switchover = threading.Thread(target=pair.lead_with, args=(new,))
    switchover.start()
    until(lambda: "event=jobs_awaited" in old.log_text, "the worker was asked to stop")
    go_on.touch()
    switchover.join()
    assert client.wait(slow, timeout=60).result == {"squared": 49}
    assert client.wait(push({"number": 8}), timeout=60).result == {"squared": 64}
    assert pair.leader() is new


def test_the_readme_forms_its_plain_cluster_as_the_manual_does():
    """test_examples.py follows that page."""

    def steps(page):
        found = [each for block in blocks(page) for each, _ in commands(block)]
        return {each.partition("#")[0].strip() for each in found}

    def cluster(page):
        return parse(next(each.text for each in blocks(page) if each.kind == "yaml")).get("cluster")

    page = "docs/start/plain-cluster.md"
    assert cluster("README.md") == cluster(page)
    assert steps(page) - steps("README.md") == {"nefia config check"}
