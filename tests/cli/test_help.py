"""`--help` lists every command with its whole summary."""

import click
import pytest

from nefia.cli.framework import commands_of
from nefia.cli.root import HEADINGS, SHORTCUTS, root
from tests.cli.answers import MEMBERS, STATUS
from tests.cli.fake_daemon import FakeDaemon, run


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
