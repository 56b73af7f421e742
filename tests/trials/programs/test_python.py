"""The manual's Python programs, word for word, under the shipped units.

The test supplies only what lies outside the manual: a clone of nefia, the package index, and the
reader's editor.
"""

import re
import shutil
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

import nefia
from tests import ROOT
from tests.lab import faults
from tests.lab.procedures import PUSH
from tests.manual.pages import blocks, commands, program
from tests.packaged import BUILD_TOOL, LOCK
from tests.trials.programs.steps import set_services
from tests.waiting import LIMIT_SECONDS, at_leisure

PAGE = "docs/start/python.md"
QUEUE = "docs/guides/queue.md"
KEY = "importer/cursor"
TRY, TEST, INSTALL, COPY, DEPLOY, SECOND_VERSION = (
    [command for command, _ in commands(block)] for block in blocks(PAGE) if block.kind == "sh"
)
[SERVICE] = [block.text for block in blocks(PAGE) if block.kind == "yaml"]
PIP_SECONDS = 600

pytestmark = pytest.mark.timeout(2 * PIP_SECONDS)


@pytest.fixture(scope="module")
def machines(site, tmp_path_factory):
    """Each machine has a clone in root's home, and pip finds what it needs in a directory."""
    wheels = tmp_path_factory.mktemp("pip") / "wheels"
    download = [sys.executable, "-m", "pip", "download", "--quiet", "--dest", wheels]
    download += ["--only-binary", ":all:"]
    subprocess.run([*download, "--no-deps", "--requirement", LOCK], check=True)
    subprocess.run([*download, BUILD_TOOL, "pytest"], check=True)
    for machine in site.machines:
        shutil.copytree(wheels, machine.root / "var/cache/wheels", dirs_exist_ok=True)
        clone(machine.root / "root")
    return site.machines


@pytest.fixture(scope="module")
def deployable(machines):
    """Each machine has the virtual environment of the page."""
    with ThreadPoolExecutor() as pool:
        list(pool.map(lambda machine: slowly(machine, *INSTALL), machines))
    return machines


def clone(home):
    left_out = shutil.ignore_patterns(".*", "__pycache__", "dist", "fixtures")
    shutil.copytree(ROOT, home / "nefia", ignore=left_out)


def shell(machine, lines, user="root"):
    """Return the command line that types these lines into one shell, in the user's home."""
    return [*machine.prefix, "su", "-", user, "-c", "\n".join(["set -e", *lines])]


def slowly(machine, *lines, user="root"):
    done = machine.execute(shell(machine, lines, user), PIP_SECONDS)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def cursor_on(machine):
    return int(machine.type(f"nefia kv get {KEY} --default 0"))


def await_progress(machine):
    before = cursor_on(machine)
    at_leisure(lambda: cursor_on(machine) > before + 1, "the importer goes on")


def last_line_on(machine):
    return machine.type("nefia service logs importer -n 1 2>/dev/null").splitlines()[-1]


def test_on_a_laptop_without_root(machines):
    laptop = machines[2]
    laptop.type("useradd --create-home --shell /bin/bash ann")
    clone(laptop.root / "home/ann")
    for name in ("importer.py", "test_importer.py"):
        laptop.write(f"home/ann/shop/{name}", program(PAGE, name))
    laptop.type("chown -R ann: /home/ann")
    install, dev = TRY
    assert "1 passed" in slowly(laptop, "cd shop", install, *TEST, user="ann")

    argv = shell(laptop, ["cd shop", ". venv/bin/activate", "echo $$", f"exec {dev}"], "ann")
    with subprocess.Popen(argv, stdout=subprocess.PIPE, text=True) as demo:
        pid = int(demo.stdout.readline())

        def seen(pattern):
            return next(found for line in demo.stdout if (found := re.search(pattern, line)))

        try:
            kill = seen(r"kill -9 \d+")[0]
            kv_list = seen(r"\S.* kv list")[0]
            first = seen(r"(node-\d) \| imported row 3")[1]
            slowly(laptop, kill, user="ann")
            assert int(seen(rf"(?!{first})node-\d \| imported row (\d+)")[1]) >= 3
            assert KEY in slowly(laptop, "cd shop", ". venv/bin/activate", kv_list, user="ann")
        finally:
            laptop.type(f"kill -INT {pid}")
            demo.communicate(timeout=LIMIT_SECONDS)


def test_two_versions_of_the_importer_and_a_rollback(site, deployable):
    first, second, _ = deployable
    first.write("root/importer.py", program(PAGE, "importer.py"))
    slowly(first, *COPY)
    set_services(first, SERVICE)
    assert int(slowly(first, *DEPLOY).split()[-1]) > 0

    edit, push, rollback = SECOND_VERSION
    second.write("root/importer.py", program(PAGE, "importer.py"))
    slowly(second, edit, push)
    old = site.healthy()
    before = cursor_on(old)
    with faults.power_loss(old):
        new = site.serving(but=old)
        await_progress(new)
        assert cursor_on(new) > before
        assert last_line_on(new).startswith("stored row")

    site.healthy()
    first.type(rollback)
    for _ in range(2):
        leader = site.healthy()
        await_progress(leader)
        assert last_line_on(leader).startswith("imported row")
        leader.type("nefia cluster transfer-leader")
    for machine in deployable:
        assert (machine.root / "opt/app/src/importer.py").read_text() == program(
            PAGE, "importer.py"
        )


def deploy(site, page, name, services):
    """Deploy another program as the start page does it with importer.py."""
    leader = site.healthy()
    leader.write(f"root/{name}", program(page, name))
    slowly(leader, *(line.replace("importer.py", name) for line in COPY))
    set_services(leader, services)
    leader.type(PUSH)
    return site.healthy()


def test_the_importer_with_asyncio(site, deployable):
    name = "async_importer.py"
    services = SERVICE.replace("importer.py", name).replace("import ", "import async_")
    old = deploy(site, PAGE, name, services)
    await_progress(old)
    with faults.switchover(old):
        await_progress(site.serving(but=old))


@pytest.mark.parametrize("name", ["worker.py", "async_worker.py"])
def test_the_workers_of_the_queue(site, deployable, name):
    [services] = [each.text for each in blocks(QUEUE) if "squares-in-python" in each.text]
    module = name.removesuffix(".py")
    services = services.replace("worker.py", name).replace("import worker", f"import {module}")
    old = deploy(site, QUEUE, name, services)

    def square(machine, number):
        client = nefia.Client(machine.socket)
        task = client.push({"number": number}, queue="squares")
        return client.wait(task, timeout=LIMIT_SECONDS).result

    assert square(old, 7) == {"squared": 49}
    with faults.switchover(old):
        assert square(site.serving(but=old), 8) == {"squared": 64}
