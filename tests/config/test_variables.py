"""A variable that would stay text is refused, and the error's advice works."""

import os
import random
import subprocess

import pytest
from ruamel.yaml import YAML

from nefia.base.env_file import parse_env_file
from nefia.base.errors import InvalidConfiguration
from nefia.base.secret_files import UnusableFile
from nefia.config.environment import with_env_file
from tests.cli.fake_daemon import run
from tests.config.pushed_files import configure
from tests.config.workspace import workspace as workspace

TOKEN = "s3cret with * and $5"
ENV = {"TOKEN": TOKEN}


def mistake(directory, **keys):
    with pytest.raises(InvalidConfiguration) as raised:
        configure(directory, env=ENV, **keys)
    [said] = raised.value.details["mistakes"]
    return said


@pytest.mark.parametrize("key", ["run", "before_start", "ready", "check", "can_run"])
@pytest.mark.parametrize("word", ["${TOKEN}", "--token=$TOKEN", "${TOKEN:-x}", "$NEFIA_TERM"])
def test_a_word_that_no_shell_gets(tmp_path, key, word):
    assert f"{key}: has ${{" in mistake(tmp_path, **{key: ["true", word]})


@pytest.mark.parametrize("key", ["on_promote", "on_demote"])
def test_a_hook(workspace, key):
    hook = {"name": "hook", "kind": "hook", key: ["/bin/true", "$TOKEN"], "env": ENV}
    assert "has ${TOKEN}, which nothing expands" in workspace.mistake(hook)


@pytest.mark.parametrize(
    "argv", [["sh", "start.sh", "$TOKEN"], ["sh", "-c", "exec app $1", "sh", "$TOKEN"]]
)
def test_a_shell_does_not_expand_its_arguments(tmp_path, argv):
    assert "has ${TOKEN}" in mistake(tmp_path, run=argv)


@pytest.mark.parametrize(
    "argv",
    [
        ["sh", "-c", "exec app $TOKEN"],
        ["nice", "/bin/bash", "-ec", "--", "exec app $TOKEN"],
        ["flock", "/run/lock", "-c", "app $TOKEN"],
        ["env", "-S", "app ${TOKEN}"],
        ["ssh", "other", "ls", "$HOME"],
        ["awk", "{print $1, $NF, $TOKENS}"],
    ],
)
def test_a_shells_script_and_other_names_are_accepted(tmp_path, argv):
    assert list(configure(tmp_path, run=argv, env=ENV).services[0].run) == argv


@pytest.mark.parametrize(
    "keys",
    [
        {"env": ENV | {"URL": "postgres://shop:${TOKEN}@db"}},
        {"env": {"PATH": "/opt/bin:$PATH"}},
        {"env": ENV, "check_http": "http://127.0.0.1/?token=${TOKEN}"},
    ],
)
def test_a_value(tmp_path, keys):
    with pytest.raises(InvalidConfiguration, match="nothing expands; write the value in full"):
        configure(tmp_path, **keys)


def test_a_variable_of_the_file_fails_the_check_but_not_the_daemons_start(tmp_path):
    (tmp_path / "app.env").write_text("TOKEN=hunter2\nFORMAT='${TOKEN}'\n")
    config = configure(tmp_path, run=["true", "${TOKEN}"], env_file=tmp_path / "app.env")
    checked = run("--config", str(config.path), "config", "check")
    assert checked.exit_code == 2
    assert "has ${TOKEN}, which nothing expands" in checked.stderr

    cured = configure(tmp_path, run=["true"], env_file=tmp_path / "app.env")
    assert dict(with_env_file(cured.services[0]).env)["FORMAT"] == "${TOKEN}"


def test_the_advice_repeats_no_argument_and_works(tmp_path):
    said = mistake(tmp_path, run=["app", "--password", "hunter2", "--token=$TOKEN"])
    assert "hunter2" not in said
    filled = said.replace("PROGRAM ...", "printf %s").replace(" ...", "")
    cure = YAML(typ="safe").load(filled.partition("as in ")[2].removesuffix("."))
    argv = configure(tmp_path, env=ENV, **cure).services[0].run
    assert subprocess.check_output(argv, env=os.environ | ENV, text=True) == TOKEN


def test_the_advice_leaves_a_worker_a_worker(tmp_path):
    work = ["nefia", "queue", "work"]
    said = mistake(tmp_path, run=[*work, "--", "true", "$NEFIA_TASK_ID"])
    assert "add finishes_jobs: true" in said
    words = YAML(typ="safe").load(f"[{said.partition('write ')[2].partition('. For')[0]}]")
    assert configure(tmp_path, run=[*work, *words]).services[0].is_queue_worker


@pytest.mark.parametrize("value", ["PW=hunter2", ["PW=hunter2"], {"PW": "hunter2"}])
def test_a_variable_in_place_of_the_file_is_not_quoted(tmp_path, value):
    said = mistake(tmp_path, env_file=value)
    assert "env_file" in said
    assert "hunter2" not in said


@pytest.mark.parametrize(
    "line",
    [
        'URL="postgres://shop:${PASSWORD}@db"',
        "URL=postgres://shop:${ELSEWHERE}@db",
        "URL=shop:$PASSWORD",
        "PATH=/opt/bin:$PATH",
        'KEY="$(cat /run/key)"',
        "KEY=`hostname`",
        'KEY="two \\\nlines"',
        'KEY="a"#b',
        "KEY=a\\b",
        'KEY=a"b #c"',
    ],
)
def test_a_line_of_a_file_that_would_not_mean_what_it_says(line):
    with pytest.raises(UnusableFile, match="mistake in line 2") as raised:
        parse_env_file(f"PASSWORD=hunter2\n{line}\n".encode())
    assert line.partition("=")[2] not in str(raised.value)


@pytest.mark.parametrize(
    ("written", "value"), [("'${A}'", "${A}"), ('"\\${A}"', "${A}"), ("$2b$12$abc", "$2b$12$abc")]
)
def test_a_dollar_sign_that_is_meant_as_text(written, value):
    assert parse_env_file(f"A={written}\n".encode()) == {"A": value}


def test_an_accepted_value_in_quotes_is_what_a_shell_reads():
    chance = random.Random(2)
    pieces = [*"'\"\\\\\n# \tan", "${A}"]
    accepted = {}
    for _ in range(3000):
        quote = chance.choice("'\"")
        text = "".join(chance.choices(pieces, k=chance.randrange(6)))
        line = f"A={quote}{text}{quote}{chance.choice(['', '#c', ' # c', ' '])}\n"
        try:
            accepted[line] = parse_env_file(line.encode())["A"]
        except UnusableFile:
            continue
    script = "".join(f"{line}printf '%s\\0' \"$A\"\n" for line in accepted)
    read = subprocess.check_output(["sh"], input=script, text=True).split("\0")
    assert len(accepted) > 500
    assert dict(zip(accepted, read, strict=False)) == accepted
