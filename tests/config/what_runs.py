"""Settings, scripts and units for the tests of what a service runs."""

import json

from nefia.config import load


def loaded(directory, **values):
    path = directory / "nefia.yaml"
    path.write_text(json.dumps(values))
    return load(path, state_dir=str(directory), environ={}, is_root=False)


def script(path, text, first_line="#!/bin/sh\n"):
    path.parent.mkdir(exist_ok=True)
    path.write_text(f"{first_line}{text}\n")
    path.chmod(0o755)
    return path


def exec_line(line):
    """Return an Exec property as systemd 252 shows it."""
    state = "start_time=[n/a] ; stop_time=[n/a] ; pid=0 ; code=(null) ; status=0/0"
    return f"{{ path={line.split()[0]} ; argv[]={line} ; ignore_errors=no ; {state} }}"
