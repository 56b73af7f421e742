"""A command's `validate` as a smoke test: where it runs, what it can write, and how often."""

import sys
import tempfile
from pathlib import Path

import pytest

from nefia.base.errors import InvalidConfiguration
from nefia.config.files import passed, validator
from nefia.config.files.sets import Entry, FileSet
from nefia.config.files.writing import check
from nefia.config.service_files import File
from nefia.linux import landlock
from tests.config.pushed_files import Pair, as_root, with_namespaces

with_landlock = pytest.mark.skipif(bool(landlock.why_unavailable()), reason="needs Landlock")


@pytest.fixture
def pair(tmp_path):
    return Pair(tmp_path)


@pytest.fixture
def lasting():
    """A directory to which no command can write unless it declares it."""
    with tempfile.TemporaryDirectory(prefix="nefia-", dir="/var/lib") as name:
        yield Path(name)


@pytest.mark.release
@as_root
@with_namespaces
@with_landlock
@pytest.mark.slow
def test_it_imports_the_new_code_from_its_directory_and_cannot_write_the_data(lasting, tmp_path):
    """One directory of data lies within /tmp, which is open, and so does the view itself."""
    pair = Pair(lasting)
    closed = [lasting / "data", lasting / "share", tmp_path / "data"]
    for directory in (*closed, lasting / "cache"):
        directory.mkdir()
    (pair.target / "shop.py").write_text("raise SystemExit('the old code')")
    (pair.source / "shop.py").write_text(
        "import contextlib, sys\n"
        "for place in sys.argv[1:]:\n"
        "    with contextlib.suppress(OSError):\n"
        "        open(place + '/order', 'w').close()\n"
    )
    sets = pair.sets(
        validate=[sys.executable, "-S", "-c", "import shop", *closed, lasting / "cache"],
        directory=pair.source,
        data=[closed[0], closed[2]],
        shared_data=[closed[1]],
        accept_local_data=[lasting / "cache"],
    )
    check(pair.config, sets)
    assert (lasting / "cache/order").exists()
    assert [place for place in closed if (place / "order").exists()] == []


@pytest.mark.release
@with_namespaces
def test_it_runs_in_a_directory_only_if_every_server_has_that(pair):
    for name, directory, expected in (
        ("main.cfg", pair.source, pair.target),
        ("", "/mnt/volume", "/"),
    ):
        sets = pair.sets(name, validate=["sh", "-c", "pwd -P; exit 1"], directory=directory)
        with pytest.raises(InvalidConfiguration, match=f"\n{expected}$"):
            check(pair.config, sets)


@pytest.fixture
def runs(monkeypatch):
    """The services whose validator has run. One whose command is `false` refuses."""
    found = []

    def run(files, changes):
        found.append(files.service)
        if files.validate == ("false",):
            raise InvalidConfiguration("refused")

    monkeypatch.setattr(validator, "run_validator", run)
    return found


def files_of(service, content=b"one", mode=0o644, **keys):
    path = f"/srv/{service}"
    return FileSet(service, (path,), {path: Entry("file", content, mode, "root", "root")}, **keys)


def test_it_does_not_run_again_for_files_that_have_passed(pair, runs, tmp_path):
    first = pair.sets(validate=["true"])
    (pair.source / "main.cfg").write_text("second")
    second = pair.sets(validate=["true"])
    for sets in (first, first, second, second, first):  # Two pushes, and a way back.
        check(pair.config, sets, records=tmp_path)
    assert runs == ["app", "app"]
    assert (tmp_path / passed.RECORD).stat().st_mode & 0o077 == 0


def test_a_refusal_is_not_remembered(runs, tmp_path):
    for _ in range(2):
        with pytest.raises(InvalidConfiguration):
            validator.run_validators([files_of("web", validate=("false",))], {}, [], tmp_path)
    assert runs == ["web", "web"]


def test_it_runs_again_for_all_that_it_can_be_told_from(runs, tmp_path):
    def has_run(library=b"one", other=b"one", script=b"one", **keys):
        keys = {"validate": ("/etc/nefia/smoke",), "env": (("LIB", "/srv/lib/x"),)} | keys
        sets = [files_of("web", **keys), files_of("lib", library), files_of("other", other)]
        runs.clear()
        validator.run_validators(
            sets, {Path("/etc/nefia/smoke"): File(script, 0o755)}, [], tmp_path
        )
        return bool(runs)

    assert has_run()
    assert not has_run(other=b"two")
    assert has_run(content=b"two")
    assert has_run(mode=0o600)
    assert has_run(library=b"two")
    assert has_run(script=b"two")
    assert has_run(user="nobody")
    assert has_run(env=(("LIB", "/srv/lib/y"),))
    assert has_run(directory="/srv")
    assert has_run(directory="/srv", other=b"two")
    for directory in ("/srv/other", "/srv/other/api"):  # Another service brings that directory.
        assert has_run(directory=directory)
        assert has_run(directory=directory, other=b"two")
