"""`--help` lists every command, and ends with its neighbours, exit codes and examples."""

import re

import click
import pytest
from click.shell_completion import ShellComplete

from nefia.base import errors
from nefia.cli.config.trial import PAUSED_SECONDS
from nefia.cli.framework import commands_of
from nefia.cli.help.examples import EXAMPLES
from nefia.cli.help.exit_codes import OF_ANY_COMMAND, OF_COMMAND
from nefia.cli.help.neighbours import GROUPS
from nefia.cli.root import HEADINGS, SHORTCUTS, root
from nefia.cli.session.ssh import EXIT_SSH_FAILED
from tests import ROOT
from tests.cli.answers import MEMBERS, STATUS
from tests.cli.command_tree import leaves
from tests.cli.fake_daemon import FakeDaemon, run
from tests.manual.pages import misuse


def visible(group):
    return {name: command for name, command in commands_of(group).items() if not command.hidden}


def groups(group=root, path=()):
    yield path, group
    for name, command in visible(group).items():
        if isinstance(command, click.Group):
            yield from groups(command, (*path, name))


def test_each_command_stands_under_one_heading():
    listed = [name for names in HEADINGS.values() for name in names]
    assert sorted(listed) == sorted([*visible(root), *SHORTCUTS])


def test_the_completion_offers_what_the_help_lists():
    offered = [each.value for each in root.shell_complete(click.Context(root), "")]
    assert sorted(offered) == sorted(name for names in HEADINGS.values() for name in names)


def test_no_summary_is_cut_off():
    for path, group in groups():
        shown = "".join(run(*path, "--help").stdout.split())
        for name, command in visible(group).items():
            paragraph = " ".join(command.help.partition("\n\n")[0].split())
            summary = command.short_help or paragraph.partition(". ")[0]
            assert name + summary.replace(" ", "") in shown, (*path, name)


@pytest.mark.parametrize(("name", "answer"), [("status", STATUS), ("members", MEMBERS)])
def test_a_shortcut_does_what_the_whole_command_does(name, answer, tmp_path):
    with FakeDaemon(tmp_path, **{name: answer}):
        whole = run("--state-dir", str(tmp_path), "cluster", name)
        short = run("--state-dir", str(tmp_path), name)
    assert "node-1" in short.stdout
    assert (short.exit_code, short.stdout) == (0, whole.stdout)


@pytest.mark.parametrize("name", ["", "config", "config push", "status", "tunnel access allow"])
def test_three_spellings_give_the_same_help(name):
    words = name.split()
    long = run(*words, "--help")
    assert long.stdout.startswith("Usage:")
    for other in (run(*words, "-h"), run("help", *words)):
        assert (other.exit_code, other.stdout) == (0, long.stdout)


def test_help_for_an_unknown_command_names_it():
    result = run("help", "config", "puhs")
    assert result.exit_code == errors.EXIT_USAGE
    assert "puhs" in result.stderr


def test_help_completes_the_names_of_commands():
    completion = ShellComplete(root, {}, "nefia", "_NEFIA_COMPLETE")
    assert [each.value for each in completion.get_completions(["help", "config"], "pu")] == ["push"]


def test_the_tables_name_only_real_commands():
    named = {*EXAMPLES, *OF_COMMAND, *(name for group in GROUPS for name in group)}
    assert named <= set(map(root.usual_name, leaves()))


def test_the_commonest_commands_end_with_examples_of_themselves():
    assert len(EXAMPLES) >= 25
    for name, examples in EXAMPLES.items():
        assert run(*name.split(), "--help").stdout.endswith(f"  {[*examples][-1]}\n")
        for line in examples:
            assert line.startswith(f"nefia {name}")
            assert misuse(line) == ""


def test_a_command_has_the_ending_of_its_shortcut():
    assert "nefia status --check" in run("cluster", "status", "-h").stdout


def test_neighbours_name_each_other():
    assert "nefia person delete" in run("person", "remove", "-h").stdout
    assert "nefia person remove" in run("person", "delete", "-h").stdout


def test_each_exit_code_has_its_meaning():
    codes = {it for name, it in vars(errors).items() if name[:5] == "EXIT_" and type(it) is int}
    assert set(OF_ANY_COMMAND) == {0, *codes}
    assert set(OF_COMMAND["session exec"]) == {EXIT_SSH_FAILED}
    assert re.search(r"\n  130 +Ctrl-C", run("-h").stdout)


def test_no_description_has_exit_codes_of_its_own():
    """They would drift from the table."""
    claim = re.compile(r"exits? with \d|exit code is \d")
    said = {name: " ".join(command.help.split()) for name, command in leaves().items()}
    assert [name for name, text in said.items() if claim.search(text)] == []


@pytest.mark.parametrize(
    ("name", "page"),
    [("config push", "operate/config-push.md"), ("tunnel test", "guides/tunnel-test.md")],
)
def test_a_guide_lists_the_same_exit_codes_as_the_help(name, page):
    table = (ROOT / "docs" / page).read_text().partition("| exit code |")[2].partition("\n\n")[0]
    rows = re.findall(r"(?m)^\| (\d+) .*\| (.+) \|$", table)
    assert {int(code): meaning for code, meaning in rows} == OF_COMMAND[name]


def test_the_help_of_a_push_names_the_wait_after_which_its_result_is_unknown():
    assert PAUSED_SECONDS == 10 * 60
    assert "ten minutes" in OF_COMMAND["config push"][errors.EXIT_UNKNOWN_OUTCOME]
