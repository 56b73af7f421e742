"""Every command and option that nefia's messages name exists."""

import ast
import inspect
import re
from pathlib import Path

import click
import pytest

from nefia.cli.root import root
from tests import ROOT
from tests.source_modules import tree_of

pytestmark = pytest.mark.slow

OPTION = re.compile(r"(?<![\w-])--[a-z][a-z0-9-]*[a-z0-9](?![\w{-])")
COMMAND = re.compile(r"(?<![\w/.-])nefia((?: [^\s;]+)+)")
OF_OTHER_PROGRAMS = re.compile("age --decrypt|firewall-cmd --reload|pipx install --force")
PROSE = {"and", "or", "with", "on", "as", "again", "first", "then", "to", "in", "for", "there"}
RUN_BY_SETUP = ("tunnel init", "portal init", "cluster init")
NOT_UNDER_SETUP = {
    "--endpoint": "setup always gives a virtual IP",
    "--listen": "setup asks for the certificate itself",
    "--replace": "setup creates no hub where one exists",
}
"""Options in the hints of those commands, each with the reason why `setup` never shows it."""


def subcommand(group, name):
    return group.get_command(click.Context(group), name)


def options_of(command):
    return {"--help", *(name for it in command.params for name in (*it.opts, *it.secondary_opts))}


def all_commands(command=root):
    yield command
    if isinstance(command, click.Group):
        for name in command.list_commands(click.Context(command)):
            yield from all_commands(subcommand(command, name))


def texts_in(node):
    """Yield each string below a node. A placeholder of an f-string becomes {}."""
    if isinstance(node, ast.JoinedStr):
        yield "".join(it.value if isinstance(it, ast.Constant) else "{}" for it in node.values)
    elif isinstance(node, ast.Constant) and isinstance(node.value, str):
        yield " ".join(node.value.split())
    else:
        for child in ast.iter_child_nodes(node):
            yield from texts_in(child)


def hints_in(path):
    """Yield what is passed as `hint=`, or assigned to a name such as `hint` or `says`."""
    for node in ast.walk(tree_of(path)):
        if isinstance(node, ast.keyword):
            name = node.arg
        elif isinstance(node, ast.Assign | ast.AugAssign):
            name = ast.unparse(node.targets[0] if isinstance(node, ast.Assign) else node.target)
        else:
            continue
        if name and name.lower().endswith(("hint", "says")):
            yield from (OF_OTHER_PROGRAMS.sub("", each) for each in texts_in(node.value))


def misuses(text):
    """A command ends at the first word that is prose. Its options follow it without a break."""
    for start in re.finditer(r"(?<![\w/.-])(?=nefia )", text):
        if not (found := COMMAND.match(text, start.start())):
            continue
        is_advice = text[: start.start()].lower().endswith(("run ", "`", "see "))
        command = root
        for written in found[1].split():
            word = written.rstrip(".,:`)'\"").partition("=")[0]
            if OPTION.fullmatch(word):
                if word not in options_of(command):
                    yield f"{command.name} has no option {word}"
            elif isinstance(command, click.Group) and re.fullmatch("[a-z-]+", word):
                if inner := subcommand(command, word):
                    command = inner
                else:
                    if (is_advice or command is not root) and word not in PROSE:
                        yield f"{command.name} has no command {word}"
                    break
            elif word in PROSE or isinstance(command, click.Group):
                break
            if written[-1] in ".,:`)":
                break


def sources(mentioning):
    paths = sorted((ROOT / "nefia").rglob("*.py"))
    return [path for path in paths if re.search(mentioning, path.read_text())]


@pytest.mark.parametrize(
    ("text", "mistakes"),
    [
        ("run nefia setup --network {} again", []),
        ("nefia runs here; see nefia cluster why.", []),
        ("run nefia tunel add", ["root has no command tunel"]),
        ("nefia tunnel ad NAME adds it", ["tunnel has no command ad"]),
        ("run nefia config push, or nefia tunnel add NAME --qrs", ["add has no option --qrs"]),
    ],
)
def test_the_search_finds_mistakes(text, mistakes):
    assert [*misuses(text)] == mistakes


@pytest.mark.slow
def test_each_command_in_a_text_exists_with_its_options():
    texts = [(path, text) for path in sources("nefia [a-z]") for text in texts_in(tree_of(path))]
    assert [f"{path}: {each}" for path, text in texts for each in misuses(text)] == []


def test_each_option_in_a_hint_exists():
    known = {name for command in all_commands() for name in options_of(command)}
    hints = [hint for path in sources("--[a-z]") for hint in hints_in(path)]
    named = {option for hint in hints for option in OPTION.findall(hint)}
    assert named - known == set()


def file_of(command):
    return Path(inspect.getfile(inspect.unwrap(command.callback)))


def bare_options(path):
    """Return the options that a file's hints name without a command."""
    hints = (hint.partition("nefia ")[0] for hint in hints_in(path))
    return {option for hint in hints for option in OPTION.findall(hint)}


def test_an_option_without_a_command_belongs_to_the_command_that_gives_the_hint():
    own = {}
    for command in all_commands():
        if command.callback:
            own.setdefault(file_of(command), set()).update(options_of(command))
    assert {path: it for path in own if (it := bare_options(path) - own[path])} == {}


def test_setup_has_the_options_that_its_steps_advise():
    setup = subcommand(root, "setup")
    steps = [subcommand(subcommand(root, it.split()[0]), it.split()[1]) for it in RUN_BY_SETUP]
    files = [*map(file_of, steps), *file_of(setup).parent.glob("*.py")]
    files += (ROOT / "nefia/hub/wg_easy").glob("*.py")
    named = {option for path in files for option in bare_options(path)}
    assert named - options_of(setup) == {*NOT_UNDER_SETUP}


@pytest.mark.slow
def test_why_has_one_name_in_messages():
    """`nefia cluster why` works too, but a reader would take it for another command."""
    texts = [(path, text) for path in sources("cluster") for text in texts_in(tree_of(path))]
    assert [path for path, text in texts if "cluster why" in text] == []
