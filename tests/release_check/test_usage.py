"""Which files count for a stage, in checkouts of a few files."""

import pytest

from tests.release_check.stage import Stage
from tests.release_check.usage import Usage

MAIN = '\nif __name__ == "__main__": pass'
FILES = {
    "nefia/core.py": 'HINT = "see docs/other.md"',
    "docs/guide.md": "",
    "docs/other.md": "",
    "tests/__init__.py": "",
    "tests/conftest.py": "",
    "tests/hub/__init__.py": "",
    "tests/hub/conftest.py": "import tests.hub.office",
    "tests/hub/office.py": "",
    "tests/hub/test_peers.py": "",
    "tests/waiting.py": MAIN,
    "tests/trials/other.py": MAIN,
    "tests/trials/helper.py": f'PAGE = "docs/guide.md"{MAIN}',
}
HELPER = {"tests/trials/helper.py", "docs/guide.md"}
TEST = {"tests/hub/__init__.py", "tests/hub/test_peers.py"}
FIXTURES = {"tests/conftest.py", "tests/hub/conftest.py", "tests/hub/office.py"}
TRIAL = {"tests/__init__.py", "tests/trials/trial.py"}
ALL = {*FILES, *TRIAL} - {"nefia/core.py"}


@pytest.fixture
def usage(tmp_path):
    def make(trial="", more=()):
        files = FILES | {"tests/trials/trial.py": trial + MAIN} | dict(more)
        for name, text in files.items():
            (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
            (tmp_path / name).write_text(text)
        return Usage(tmp_path, files)

    return make


@pytest.mark.parametrize(
    ("source", "used"),
    [
        ("import nefia.core", set()),
        ("import tests.trials.helper", HELPER),
        ("def later(): from tests.trials.helper import PAGE", HELPER),
        ("from . import helper", HELPER),
        ("run('python -m tests.trials.helper --fast')", HELPER),
        ("run('from tests import waiting')", {"tests/waiting.py"}),
        ("patch('tests.trials.helper.PAGE')", HELPER),
        ("run('/opt/src/tests/trials/helper.py')", HELPER),
        ("Path(__file__).with_name('helper.py')", HELPER),
        ("import_module(f'tests.trials.{name}')", HELPER | {"tests/trials/other.py"}),
        ("from tests import hub; iter_modules(hub.__path__)", TEST | FIXTURES),
        ("ROOT.glob('docs/*.md')", {"docs/guide.md", "docs/other.md"}),
        ("from tests.hub.test_peers import key", TEST),
        ("pytest('tests/hub/test_peers.py::test_one')", TEST | FIXTURES),
        ("pytest(f'tests/hub/test_{name}.py')", TEST | FIXTURES),
        ("ROOT / 'tests' / name", ALL - {"docs/other.md"}),
        ("'tests/trials/other.py does more.'", set()),
    ],
)
def test_a_stage_uses_what_its_program_imports_or_names(usage, source, used):
    assert usage(source).of(Stage("a", ["tests.trials.trial"])) == TRIAL | used


@pytest.mark.parametrize(
    ("template", "used"),
    [
        ("tests.trials.trial tests/hub/test_peers.py", TRIAL | TEST | FIXTURES),
        ("tests.trials.trial {||-p tests.trials.helper}", TRIAL | HELPER),
        ("pytest -m release", ALL),
    ],
)
def test_a_stage_uses_what_its_commands_name(usage, template, used):
    assert usage().of(Stage("a", [template])) == used


def test_a_file_that_cannot_be_parsed_may_use_anything(usage):
    broken = usage("def unfinished(")
    assert broken.of(Stage("a", ["tests.trials.trial"])) | broken.common >= ALL


def test_the_product_the_locks_the_data_and_the_runner_count_for_all(usage):
    common = {
        "nefia/core.py",
        "packaging/development.txt",
        "scripts/install",
        "tools/debian_package.py",
        "fixtures/wire/calls.txt",
        "tests/kernel/init.sh",
        "tests/release_check/run.py",
    }
    assert usage(more=dict.fromkeys(common, MAIN)).common == common


def test_code_that_nobody_names_counts_for_all_even_if_a_test_reads_every_file(usage):
    more = {"tests/plugin.py": "", "tests/test_style.py": "ROOT.rglob('*.py')"}
    assert usage(more=more).common == {"nefia/core.py", "tests/plugin.py"}
