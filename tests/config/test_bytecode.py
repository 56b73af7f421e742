"""Pushed Python is compiled once on each server, and no bytecode outlives its source."""

import os
import py_compile
import shutil
import subprocess
from pathlib import Path

import pytest

from nefia.config.files import bytecode, writer, writing
from nefia.config.files.reading import collect
from nefia.config.push.bundle import KIND, digest_of, pack
from nefia.config.schema.services import CommandConfig
from nefia.tls import operator_key
from nefia.tls.keystore import write_files
from tests.config.pushed_files import as_root, configure
from tests.config.pushed_files import open_directory as open_directory

PYTHON = "/usr/bin/python3"
pytestmark = pytest.mark.skipif(not os.path.exists(PYTHON), reason="needs the system's Python")

START = """\
import sys
compiled = []
sys.addaudithook(lambda event, it: compiled.append(it[1]) if event == "compile" else None)
import shop.prices
print(shop.prices.PRICE, len(compiled))
"""


class Shop:
    def __init__(self, directory, **keys):
        self.code = directory / "code"
        self.prices = self.code / "shop/prices.py"
        self.prices.parent.mkdir(parents=True)
        self.prices.write_text("PRICE = 10")
        (self.code / "shop/__init__.py").touch()
        (self.code / "template.py").write_text("{% not Python %}")
        keys = {"run": [PYTHON, "-m", "shop"], "directory": self.code, "files": [self.code]} | keys
        self.config = configure(directory / "etc", **keys)

    def compile(self, sets=None):
        sets = sets or collect(self.config)
        bytecode.compile_installed(self.config.services, sets, self.config.path.parent)

    def start(self, *options, **account):
        """Return the price, and how many modules were compiled. It can write no bytecode."""
        argv = [PYTHON, "-B", "-S", *options, "-c", START]
        return [*map(int, subprocess.check_output(argv, cwd=self.code, env={}, **account).split())]

    def compiled(self):
        return {path: path.stat().st_ino for path in self.code.rglob("__pycache__/*")}


@pytest.fixture
def shop(open_directory):
    return Shop(open_directory)


@pytest.mark.slow
def test_no_start_compiles_after_a_push_and_an_edit_wins_whatever_its_time(shop):
    assert shop.start() == [10, 2]
    directory = shop.config.path.parent
    write_files(directory, operator_key.new_files())
    bundle = pack(shop.config, b"")
    statement = operator_key.sign(directory, "cluster", KIND, 1, digest_of(bundle))
    staged = writer.stage(shop.config, "cluster", statement, bundle)
    staged.swap()
    staged.compiling.join()
    assert shop.start() == [10, 0]

    before = shop.prices.stat()
    shop.prices.write_text("PRICE = 20")
    os.utime(shop.prices, ns=(before.st_atime_ns, before.st_mtime_ns))
    assert shop.start() == [20, 1]


@pytest.mark.release
def test_the_next_version_compiles_only_what_has_changed(shop):
    shop.compile()
    first = shop.compiled()
    shop.prices.write_text("PRICE = 20")
    shop.compile()
    assert shop.start() == [20, 0]
    [renewed] = [path for path, inode in shop.compiled().items() if first[path] != inode]
    assert renewed.name.startswith("prices.")


@pytest.mark.release
def test_a_new_node_gets_its_bytecode_too(shop):
    sets = collect(shop.config)
    shutil.rmtree(shop.code)
    writing.install(shop.config, sets)
    assert shop.start() == [10, 0]


def test_bytecode_that_python_would_not_check_does_not_outlive_its_source(shop):
    new = collect(shop.config)
    shop.prices.write_text("PRICE = 5")
    unchecked = ["-m", "compileall", "-q", "--invalidation-mode", "unchecked-hash"]
    subprocess.run([PYTHON, "-S", *unchecked, shop.prices], check=True, env={})
    writing.Staged(shop.config, new, writing.check(shop.config, new)).swap()
    assert shop.start() == [10, 2]


def test_the_bytecode_of_a_changed_module_goes_for_every_python(shop):
    cache = shop.prices.with_name("__pycache__")
    py_compile.compile(shop.prices, cache / "prices.cpython-39.opt-1.pyc")
    py_compile.compile(shop.prices, cache / "prices.cpython-311.pyc")
    py_compile.compile(shop.prices, cache / "prices_of_old.cpython-311.pyc")
    bytecode.drop([str(shop.prices), str(shop.code / "gone/a.py")])
    assert os.listdir(cache) == ["prices_of_old.cpython-311.pyc"]


@pytest.mark.release
@as_root
def test_the_services_user_reads_it_as_far_as_the_source_and_cannot_change_it(shop):
    shutil.chown(shop.prices, "root", "nogroup")
    shop.prices.chmod(0o640)
    shop.compile()
    assert shop.start(user="nobody", group="nogroup", extra_groups=[]) == [10, 0]
    [compiled] = shop.code.rglob("prices.*.pyc")
    assert (compiled.owner(), compiled.stat().st_mode & 0o777) == ("root", 0o640)
    assert (compiled.parent.owner(), compiled.parent.stat().st_mode & 0o777) == ("root", 0o755)


@pytest.mark.release
def test_it_is_compiled_for_the_services_level_of_optimization(open_directory):
    shop = Shop(open_directory, env={"PYTHONOPTIMIZE": "2"})
    shop.compile()
    assert [path.suffixes[-2] for path in shop.compiled()] == [".opt-2", ".opt-2"]


@pytest.mark.release
@pytest.mark.parametrize("replaced", ["shop", "shop/__pycache__", "shop/prices.py"])
def test_a_symlink_that_has_come_since_the_push_is_not_followed(shop, open_directory, replaced):
    sets = collect(shop.config)
    shop.prices.with_name("__pycache__").mkdir()
    elsewhere = (shop.code / replaced).rename(open_directory / "elsewhere")
    (shop.code / replaced).symlink_to(elsewhere)
    shop.compile(sets)
    assert not [*open_directory.rglob("prices.*.pyc")]


@pytest.mark.release
def test_a_compilation_ends_once_a_newer_one_has_begun(shop, monkeypatch):
    run = bytecode.CommandRunner.run

    def overtaken(runner):
        (shop.config.path.parent / bytecode.TURN).write_text("a newer one")
        return run(runner)

    monkeypatch.setattr(bytecode.CommandRunner, "run", overtaken)
    shop.compile()
    assert shop.compiled() == {}


@as_root
@pytest.mark.parametrize("place", ["code/python3", "of-nobody/python3"])
def test_root_runs_no_python_of_a_build_or_of_another_user(open_directory, place):
    python = open_directory / place
    shop = Shop(open_directory, run=[python])
    script(python, f"#!/bin/sh\ntouch {open_directory}/has-run")
    if place.startswith("of-nobody"):
        shutil.chown(python, "nobody")
    shop.compile()
    assert not (open_directory / "has-run").exists()


def script(path, text=""):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)
    path.chmod(0o755)


@pytest.mark.parametrize(
    ("run", "expected"),
    [
        ("python3.12 app.py", "bin/python3.12"),
        ("gunicorn shop.wsgi", "bin/python3.12"),
        ("./manage.py serve", "bin/python3"),
        ("./start.sh", "bin/python3.12"),
        ("venv/bin/celery worker", "bin/python3.12"),
        ("nefia queue work -- python3.12 job.py", "bin/python3.12"),
        ("uv run app.py", "bin/python3"),
    ],
)
def test_the_python_of_a_command_is_found(tmp_path, run, expected):
    for name in ("python3", "python3.12", "python3.15"):
        script(tmp_path / "bin" / name)
    script(tmp_path / "bin/gunicorn", f"#!{tmp_path}/bin/python3.12\n")
    script(tmp_path / "bin/nefia", f"#!{tmp_path}/bin/python3.15\n")
    script(tmp_path / "manage.py", "#!/usr/bin/env python3\n")
    script(tmp_path / "start.sh", "#!/bin/sh\nexec gunicorn shop.wsgi\n")
    script(tmp_path / "venv/bin/celery", "#!/bin/sh\n")
    (tmp_path / "venv/bin/python").symlink_to(tmp_path / "bin/python3.12")
    (tmp_path / "venv/pyvenv.cfg").touch()
    env = (("PATH", f"{tmp_path}/bin"),)
    command = CommandConfig(name="app", run=tuple(run.split()), directory=str(tmp_path), env=env)
    assert [Path(it) for (it,) in bytecode._compilers_of(command)] == [tmp_path / expected]
