"""`config check` names a worker's shell that does not `exec`."""

import pytest

from nefia.base.shells import may_loop
from nefia.config.schema.services import CommandConfig
from nefia.config.shell_wrappers import workers_behind_shells


def note_about(*run, finishes_jobs=True, **keys):
    argv = tuple(map(str, run))
    service = CommandConfig(name="jobs", run=argv, finishes_jobs=finishes_jobs, **keys)
    return "".join(workers_behind_shells([service]))


def is_named(*run, **keys):
    return bool(note_about(*run, **keys))


@pytest.mark.parametrize(
    ("code", "lacks_exec"),
    [
        ("cd /srv/shop && celery worker", True),
        ("exec 2>&1; celery worker", True),
        ("# exec is not needed\n/usr/libexec/worker", True),
        ("cd app && bundle exec sidekiq # exec", True),
        ("exec celery worker | tee log", True),
        ("if true; then exec celery worker; fi", False),
        ("'''exec' /opt/python \"$0\"", False),
        ("cd /srv/shop && exec celery worker", False),
        ("exec >> log 2>&1\nexec celery worker", False),
    ],
)
def test_the_code_is_found_in_an_argument_and_in_a_script(tmp_path, code, lacks_exec):
    script = tmp_path / "start"
    script.write_text(f"#!/usr/bin/env bash\n{code}\n")
    script.chmod(0o755)
    assert is_named("./start", directory=tmp_path) == lacks_exec
    assert is_named("sh", "start", directory=tmp_path) == lacks_exec
    assert is_named("sh", "-c", code) == lacks_exec
    assert is_named("/bin/bash", "-elc", code) == lacks_exec
    assert is_named("env", "A=1", "sh", "-c", code) == lacks_exec
    assert is_named("sh", "-e", script) == lacks_exec
    assert is_named("bash", "-euo", "pipefail", script, "-c", "4") == lacks_exec
    assert is_named("busybox", "sh", "-c", code) == lacks_exec
    assert is_named(script) == lacks_exec


def test_a_loop_is_told_when_it_is_right():
    note = note_about("sh", "-c", "while true; do ./job; done")
    assert "right if the loop runs each job as one command, outside any pipeline" in note
    assert "loop" not in note_about("sh", "-c", "cd /srv && ./worker")
    assert not is_named("sh", "-c", "until pg_isready; do sleep 1; done; exec ./worker")


def test_a_loop_that_is_stopped_by_sigint_is_told_to_trap_it():
    loop = ("bash", "-c", "while true; do ./job; done")
    assert "trap 'wait; exit' INT" in note_about(*loop, stop_signal="INT")
    assert "INT" not in note_about(*loop)


@pytest.mark.parametrize(
    ("code", "expected"),
    [
        ("while true; do ./job; done", True),
        ("while true\ndo\n  ./job\ndone < list", True),
        ("while true; do if test -e go; then ./job; fi done", True),
        ("while read job; do case $job in *) ./job;; esac done", True),
        (". /srv/lib.sh; main", True),
        ('if true; then source "$LIB"; fi\nmain "$@"', True),
        ("cd /srv && eval $COMMAND", True),
        ("cd /srv && ./worker; echo done", False),
        ("cd /srv && . venv/bin/activate && celery worker", False),
        ('source  "$HOME/venv/bin/activate"\ncelery worker --workdir . -c 2', False),
    ],
)
def test_code_that_is_not_seen_may_have_a_loop(code, expected):
    assert may_loop(code) == expected


def test_flock_is_named_unless_it_does_not_fork():
    assert "--no-fork" in note_about("/usr/bin/flock", "-n", "/run/lock/jobs", "celery", "worker")
    assert "--no-fork" in note_about("flock", "/run/lock/jobs", "worker", "-F")
    assert "--no-fork" in note_about("sh", "-c", "cd /srv && exec flock jobs.lock ./worker")
    assert not is_named("sh", "-c", "exec 9> jobs.lock; flock -n 9; exec ./worker")
    assert not is_named("flock", "-w", "5", "-F", "/run/lock/jobs", "celery", "worker")
    assert not is_named("flock", "--no-fork", "/run/lock/jobs", "celery", "worker")
    assert not is_named("flock", "-nF", "/run/lock/jobs", "celery", "worker")


def test_other_commands_are_not_named(tmp_path):
    program = tmp_path / "celery"
    program.write_text("#!/usr/bin/python3\nimport celery\n")
    program.chmod(0o755)
    assert not is_named(program, "worker", "-c", "2")
    assert not is_named("sh", tmp_path / "missing")
    assert not is_named("sh", "-c", "celery worker", finishes_jobs=False)
