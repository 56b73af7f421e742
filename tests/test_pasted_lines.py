"""The commands and the YAML that nefia prints work when they are pasted, whatever the names are.

A command that repairs a file is run by a real shell, and the refusal must then be gone. Any other
is split by that shell, and YAML goes through the loader.
"""

import json
import os
import random
import re
import subprocess
from pathlib import Path

import pytest
from attrs import evolve

from nefia.api.remarks import Notice, Remark, StatusWarning, declared
from nefia.api.remarks import units as about_units
from nefia.base.errors import NefiaError
from nefia.base.system import why_not_secret
from nefia.config.files import reading
from nefia.config.loader import load
from nefia.config.parsing.reactor_files import how_to_make_secret
from nefia.config.validation.root_only import why_not_root_only
from nefia.daemon.runtime import make_state_dir
from nefia.services import logs, systemd_units
from tests.config.pushed_files import as_root, configure, open_directory  # noqa: F401

PIECES = (
    " ",
    "'",
    '"',
    "\\",
    "$HOME",
    "`id`",
    "#",
    "&",
    ";",
    "(",
    "?",
    "[a]",
    "{a,b}",
    "%",
    "é",
    "-",
)
OF_UNITS = ("\\x2d", "\\x20", ":", ".", "-", "_", "7", "A")


def generated(pieces, count):
    """Return one name with all the pieces, and others with a few."""
    chosen = random.Random(153)
    some = ["".join(chosen.choices(pieces, k=3)) for _ in range(count)]
    return [f"a{each}z" for each in ["".join(pieces), *some]]


NAMES = generated(PIECES, 5)
UNITS = [f"app@{each}.service" for each in generated(OF_UNITS, 5)]


def paste(text, program):
    """Run the command with which `text` ends."""
    subprocess.run(["sh", "-ec", text[text.rindex(f"{program} ") :]], check=True)


def words_of(command):
    printed = subprocess.check_output(["sh", "-ec", f"printf '%s\\n' {command}"], text=True)
    return printed.splitlines()


def refusal_of(call):
    with pytest.raises(NefiaError) as refused:
        call()
    return refused.value


@pytest.fixture(params=NAMES)
def path(request, open_directory):  # noqa: F811
    return Path(open_directory, request.param)


def test_closing_a_secret(path):
    path.touch(0o644)
    path.chmod(0o644)
    paste(why_not_secret(path, path.stat()), "chmod")
    assert why_not_secret(path, path.stat()) is None


def test_making_a_secret(path):
    subprocess.run(["sh", "-ec", how_to_make_secret(path)], check=True)
    assert why_not_secret(path, path.stat()) is None


@as_root
def test_giving_a_script_to_root(path):
    path.touch()
    path.chmod(0o777)
    os.chown(path, 1, 1)
    paste(why_not_root_only(path), "chown")
    paste(why_not_root_only(path), "chmod")
    assert why_not_root_only(path) is None


@as_root
def test_giving_a_symlink_to_root(path):
    path.with_name("script").touch(0o700)
    path.symlink_to("script")
    os.lchown(path, 1, 1)
    paste(why_not_root_only(path), "chown")
    assert why_not_root_only(path) is None


def test_making_a_file_fit_for_a_push(path):
    path.touch()
    path.chmod(0o4755)
    config = configure(path.with_name("etc"), files=[str(path)])
    paste(refusal_of(lambda: reading.collect(config)).hint, "chmod")
    assert [[*each.entries] for each in reading.collect(config)] == [[str(path)]]


@as_root
def test_closing_the_state_directory(path):
    path.mkdir()
    path.chmod(0o777)
    os.chown(path, 1, 1)
    config = evolve(configure(path.with_name("etc")), state_dir=path)
    paste(refusal_of(lambda: make_state_dir(config)).hint, "chown")
    paste(refusal_of(lambda: make_state_dir(config)).hint, "chmod")
    make_state_dir(config)


def test_closing_a_tunnels_file(path):
    path.mkdir()
    file = path / "wg9.conf"
    file.write_text(f"[Interface]\nPrivateKey = {'A' * 43}=\nAddress = 10.77.0.1/24\n")
    file.chmod(0o644)
    settings = path.with_name("nefia.yaml")
    tunnel = {"name": "vpn", "kind": "wireguard", "config": str(file)}
    settings.write_text(json.dumps({"services": [tunnel]}))
    said = refusal_of(lambda: load(settings, state_dir="/tmp", environ={}, is_root=False)).message
    paste(re.search(r"chmod 0600 .*wg9\.conf'?", said)[0], "chmod")
    assert file.stat().st_mode & 0o777 == 0o600


def advice_about(unit):
    """Yield the advice of each condition whose template has a command with its unit."""
    for kind in (declared(StatusWarning) | declared(Notice)).values():
        if re.search(r"ctl [^,]*\{unit", kind.step):
            fields = dict.fromkeys(kind.__struct_fields__, "x") | {"unit": unit}
            remark: Remark = kind(**fields)
            yield remark.plain_remedy()


@pytest.mark.parametrize("unit", UNITS)
def test_commands_about_a_unit(unit):
    failed = {"Id": unit, "ActiveState": "failed", "Result": "exit-code", "Job": ""}
    texts = [*advice_about(unit), logs._archive("app", unit, "shop"), systemd_units._no_gate(unit)]
    texts += [
        systemd_units._why_ended(failed),
        about_units.UnitStillGated(unit, (unit,)).plain_remedy(),
    ]
    assert len(texts) >= 7
    for text in texts:
        command = re.findall(r"(?:system|journal)ctl [^,]*?\.service'?", text)[-1]
        assert words_of(command)[-1] == unit, text


@pytest.mark.parametrize("unit", UNITS)
def test_the_service_that_is_suggested_for_a_unit(unit, tmp_path):
    entry = about_units._entry_of(unit, {"data": ("/var/lib/app",)})
    (tmp_path / "nefia.yaml").write_text(f"services:\n  - {entry}\n")
    config = load(tmp_path / "nefia.yaml", state_dir=str(tmp_path), environ={}, is_root=False)
    assert [each.units for each in config.services] == [(unit,)]
