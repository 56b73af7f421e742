"""The commands and the configurations in the last release's manual are still accepted.

One that is refused on purpose gets a row in docs/operate/upgrading.md, and an exception here.
"""

import json
import re

import pytest

from nefia.base.errors import InvalidConfiguration
from nefia.config import load
from tests.manual.exemptions import SYSTEM_COMMANDS
from tests.manual.machines import CLUSTER, parse
from tests.manual.pages import blocks, commands, inline_commands, misuse
from tests.releases import RELEASES
from tests.releases.installed import export
from tests.releases.upgrade_steps import upgraded

pytestmark = pytest.mark.release

OTHER_FILES = ("# compose", "# hub.yml", "default:")
"""How the blocks of YAML begin that are Compose files, a playbook or an access policy."""
NOT_SET_UP = re.compile(
    "No such file or directory|is not a file|is not a group|needs a daemon that runs as root"
    "|run nefia tunnel init first"
)
"""These mistakes are about what a page has its reader make first."""


@pytest.fixture(scope="module")
def pages(tmp_path_factory):
    root = export(RELEASES[-1], tmp_path_factory.mktemp("release"))
    return [str(path) for path in (root / "README.md", *sorted(root.glob("docs/**/*.md")))]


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
