"""The commands, the configurations and the programs in the last release's manual still work.

One that is refused on purpose gets a row in docs/operate/upgrading.md, and an exception here. That
page must name whatever is gone, and the last release must know each step that comes before the
upgrade.
"""

import json
import os
import re
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

import nefia
from nefia.base.errors import InvalidConfiguration
from nefia.config import load
from tests import ROOT
from tests.lab.cluster import new_cluster
from tests.lab.daemon import PATIENT
from tests.manual.exemptions import SYSTEM_COMMANDS
from tests.manual.machines import CLUSTER, parse
from tests.manual.pages import (
    blocks,
    code_spans,
    commands,
    config_keys,
    inline_commands,
    misuse,
    program,
    prose,
    unknown_names,
)
from tests.releases import RELEASES
from tests.releases.installed import export
from tests.releases.upgrade_steps import upgraded
from tests.waiting import until

pytestmark = pytest.mark.release

UPGRADE = "docs/operate/upgrading.md"
BEFORE = "step before the upgrade"
"""The heading of the last column, in those tables of that page that need the old version."""
OTHER_FILES = ("# compose", "# hub.yml", "default:")
"""How the blocks of YAML begin that are Compose files, a playbook or an access policy."""
NOT_SET_UP = re.compile(
    "No such file or directory|is not a file|is not a group|needs a daemon that runs as root"
    "|run nefia tunnel init first"
)
"""These mistakes are about what a page has its reader make first."""


@pytest.fixture(scope="module")
def release(tmp_path_factory):
    return export(RELEASES[-1], tmp_path_factory.mktemp("release"))


@pytest.fixture(scope="module")
def pages(release):
    return [str(path) for path in (release / "README.md", *sorted(release.glob("docs/**/*.md")))]


def test_each_command_and_option_exists(pages):
    typed = [command for page in pages for block in blocks(page) for command, _ in commands(block)]
    typed += [command for page in pages for command in inline_commands(page)]
    ours = [each for each in typed if "nefia" in each and not each.startswith(SYSTEM_COMMANDS)]
    assert ours
    assert {each: misuse(each) for each in ours if misuse(each)} == {}


def mistakes_in(values, directory):
    cluster = parse(CLUSTER)["cluster"] | values.get("cluster", {})
    path = directory / "nefia.yaml"
    path.write_text(json.dumps(values | {"cluster": cluster}))
    try:
        load(path, state_dir=str(directory), environ={}, is_root=False)
    except InvalidConfiguration as error:
        return [line for line in error.message.splitlines() if not NOT_SET_UP.search(line)]
    return []


def test_each_configuration_is_valid(pages, tmp_path):
    found = [block for page in pages for block in blocks(page) if block.kind == "yaml"]
    ours = [block for block in found if not block.text.startswith(OTHER_FILES)]
    assert ours
    refused = {str(block): mistakes_in(upgraded(parse(block.text)), tmp_path) for block in ours}
    assert {place: said for place, said in refused.items() if said} == {}


def test_a_refused_setting_would_be_noticed(tmp_path):
    reactor = {"name": "reactor", "kind": "reactor", "listen": "0.0.0.0:9500"}
    assert "token_file" in mistakes_in({"services": [reactor]}, tmp_path)[0]


@pytest.mark.parametrize("reference", ["codes.md", "admin-api.md"])
def test_the_upgrade_page_names_each_code_and_action_that_is_gone(release, reference):
    def names_in(root):
        text = (root / "docs/reference" / reference).read_text()
        return set(re.findall(r"(?m)^#+ (?:Event )?`(\w+)`$", text))

    assert names_in(release)
    assert names_in(release) - names_in(ROOT) - set(code_spans(UPGRADE)) == set()


def test_each_name_on_the_upgrade_page_is_one_of_either_version(pages):
    old_manual = "".join(Path(page).read_text() for page in pages)
    assert {name for name in unknown_names(UPGRADE) if f"`{name}`" not in old_manual} == set()


def steps_before_the_upgrade():
    for table in re.findall(r"(?m)(?:^\|.*\n)+", prose(UPGRADE)):
        heading, _, *rows = table.splitlines()
        if BEFORE in heading:
            yield from (row.split("|")[-2] for row in rows)


def new_names_in(step):
    """Return the step's commands, options and keys that the last release lacks."""
    surface = (ROOT / "fixtures/surface" / RELEASES[-1] / "surface.txt").read_text()
    wanted = {}
    for span in re.findall(r"`([^`]+)`", step):
        if command := re.match(r"nefia( [a-z][a-z-]*)+", span):
            wanted[command[0]] = rf"command {command[0]}$"
            for option in re.findall(r"--[a-z-]+", span):
                wanted[option] = rf"command {command[0]} takes {option}( |$)"
        elif span.startswith("--"):
            wanted[span] = rf"command .* takes {span.split()[0]}( |$)"
        elif (key := span.partition(":")[0]) in config_keys():
            wanted[key] = rf"key (.*\.)?{key}$"
    return [name for name, line in wanted.items() if not re.search(f"(?m)^{line}", surface)]


def test_the_last_release_knows_each_step_before_the_upgrade():
    steps = list(steps_before_the_upgrade())
    assert steps
    assert {step: new_names_in(step) for step in steps if new_names_in(step)} == {}


def test_a_step_that_needs_this_version_would_be_noticed():
    step = "Add `check_headers` and `data`, run `nefia tunnel remove --dry-run` or `nefia help`"
    assert new_names_in(step) == ["check_headers", "--dry-run", "nefia help"]


@pytest.mark.end_to_end
def test_the_programs_for_the_queue_and_the_store_still_work(release, workdir):
    with new_cluster(workdir, 1, raft=PATIENT) as cluster, ExitStack() as stack:
        leader = cluster.form().wait_leader()
        client = nefia.Client(leader.socket)

        def start(page, name, *arguments):
            argv = [sys.executable, "-c", program(str(release / page), name), *arguments]
            environment = os.environ | {"NEFIA_STATE_DIR": str(leader.state_dir)}
            process = stack.enter_context(subprocess.Popen(argv, env=environment))
            stack.callback(process.kill)
            return process

        def rows():
            return int(client.kv.get("importer/cursor", default="0").value)

        for name in ("worker.py", "async_worker.py"):
            start("docs/guides/queue.md", name, str(leader.socket), name)
            task = client.wait(client.push({"number": 7}, queue=name), timeout=60)
            assert task.result == {"squared": 49}, name

        for name in ("importer.py", "async_importer.py"):
            goal = rows() + 2
            importer = start("docs/start/python.md", name)
            until(lambda goal=goal: rows() >= goal, f"{name} has imported rows")
            importer.kill()
            importer.wait()
