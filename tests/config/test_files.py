"""Reading, validating and installing a service's `files:`."""

import os
import shutil
from pathlib import Path

import pytest
from attrs import evolve
from msgspec.structs import replace

from nefia.base.errors import InvalidConfiguration, NefiaError, Permission, TooLarge
from nefia.config.files import scans, trees, validator, writing
from nefia.config.files.reading import collect, current, digests
from nefia.config.files.sets import Entry, FileSet
from nefia.config.files.writing import check, install
from nefia.config.service_files import File, files_of
from tests.cli.fake_daemon import run
from tests.config.pushed_files import Pair, as_root, configure, with_namespaces

pytestmark = pytest.mark.slow

NOBODY = 65534


@pytest.fixture
def pair(tmp_path: Path) -> Pair:
    return Pair(tmp_path)


@pytest.mark.parametrize(
    ("keys", "said"),
    [
        ({"files": ["app.cfg"]}, "is not an absolute path"),
        ({"files": ["/etc/app/../shadow"]}, "is not an absolute path"),
        ({"files": ["/etc/app/*.cfg"]}, "has a wildcard"),
        ({"files": ["/dev/shm/app"]}, "belongs to the kernel"),
        ({"validate": ["true"]}, "has no effect without files"),
    ],
)
def test_mistakes(tmp_path: Path, keys: dict, said: str) -> None:
    with pytest.raises(InvalidConfiguration, match=said):
        configure(tmp_path, **keys)


def test_a_directory_may_be_written_with_its_slash(tmp_path: Path) -> None:
    assert configure(tmp_path, files=["/etc/app/"]).services[0].files == ("/etc/app",)


def test_a_directory_is_mirrored_and_the_change_can_be_undone(pair: Pair) -> None:
    pair.change_everything()
    new, listing = pair.sets(), pair.listing()
    old = current(pair.config, new)
    before = digests([str(pair.target)], ())
    assert install(pair.config, new)
    assert current(pair.config, new)[0].entries == new[0].entries
    assert len(pair.listing()) == len(new[0].entries) - 1
    assert os.readlink(pair.target / "enabled") == "kept/c.cfg"
    assert (pair.target / "main.cfg").stat().st_mode & 0o777 == 0o640
    assert digests([str(pair.target)], ()) != before
    assert install(pair.config, new) == []
    install(pair.config, old)
    assert pair.listing() == listing


@pytest.mark.landing(first=1)
@pytest.mark.parametrize("call", ["rename", "fchmod", "link", "fsync"])
def test_a_failure_at_any_step_leaves_the_old_version(pair: Pair, monkeypatch, call: str) -> None:
    pair.change_everything()
    new, listing, real = pair.sets(), pair.listing(), getattr(os, call)
    for failing in range(100):
        calls = iter(range(1000))

        def fail_once(*arguments, calls=calls, failing=failing, **options):
            if next(calls) == failing:
                raise OSError(28, "No space left on device")
            return real(*arguments, **options)

        monkeypatch.setattr(os, call, fail_once)
        try:
            install(pair.config, new)
        except Permission:
            assert pair.listing() == listing
        else:
            break
    assert failing > 0
    assert current(pair.config, new)[0].entries == new[0].entries


@pytest.mark.landing(first=1)
@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
@pytest.mark.parametrize("renames", range(8))
def test_installing_again_finishes_after_a_crash(pair: Pair, renames: int) -> None:
    pair.change_everything()
    new, real, calls = pair.sets(), os.rename, iter(range(100))
    if (pid := os.fork()) == 0:
        try:
            os.rename = lambda *a, **k: (real(*a, **k), next(calls) == renames and os._exit(0))
            install(pair.config, new)
        finally:
            os._exit(1)
    assert os.waitpid(pid, 0)[1] == 0
    install(pair.config, new)
    assert current(pair.config, new)[0].entries == new[0].entries
    assert len(pair.listing()) == len(new[0].entries) - 1


def test_a_missing_directory_above_is_as_closed_as_at_the_source(pair: Pair) -> None:
    (pair.source / "private").mkdir(mode=0o700)
    (pair.source / "private/key").write_text("secret")
    [new] = pair.sets("private/key")
    install(pair.config, [new])
    assert (pair.target / "private").stat().st_mode & 0o777 == 0o700
    assert (pair.target / "main.cfg").read_text() == "old"
    assert new.paths[0] not in new.public_entries()


def test_a_file_that_is_secret_by_its_targets_directory_is_not_public(pair: Pair) -> None:
    (pair.source / "private").mkdir()
    (pair.source / "private/key").write_text("secret")
    (pair.source / "private/key").chmod(0o644)
    (pair.source / "key").symlink_to("private/key")
    for mode, is_public in ((0o755, True), (0o700, False)):
        (pair.source / "private").chmod(mode)
        [new] = collect(configure(pair.source.parent, files=[pair.source / "key"]))
        inner = {path: it for path, it in new.parents.items() if path.endswith("private")}
        assert (new.paths[0] in replace(new, parents=inner).public_entries()) == is_public


def test_a_units_gate_is_neither_copied_nor_deleted(pair: Pair) -> None:
    for directory in (pair.source, pair.target):
        (directory / "zz-nefia.conf").write_text(str(directory))
    install(pair.config, pair.sets())
    assert (pair.target / "zz-nefia.conf").read_text() == str(pair.target)


def test_a_script_in_files_does_not_travel_twice(pair: Pair) -> None:
    script = pair.source / "main.cfg"
    assert files_of(configure(pair.source.parent, run=["sh", script])) == [script]
    assert files_of(configure(pair.source.parent, run=["sh", script], files=[pair.source])) == []


def test_a_witness_has_and_gets_nothing(pair: Pair) -> None:
    witness = evolve(pair.config, cluster=evolve(pair.config.cluster, may_lead=False))
    new = pair.sets(validate=["false"])
    check(witness, new)
    assert (collect(witness), install(witness, new)) == ((), [])


# Owners and links.


@as_root
def test_owners_go_by_name(pair: Pair) -> None:
    (pair.source / "link").symlink_to("/etc/passwd")
    for name in ("", "main.cfg", "link"):
        os.lchown(pair.source / name, NOBODY, NOBODY)
    [new] = pair.sets()
    assert {entry.user for entry in new.entries.values()} == {"nobody"}
    install(pair.config, [new])
    assert {(pair.target / name).lstat().st_uid for name in ("", "main.cfg", "link")} == {NOBODY}
    assert os.stat("/etc/passwd").st_uid == 0
    os.chown(pair.source / "main.cfg", 54321, 0)
    with pytest.raises(InvalidConfiguration, match="54321, which has no name"):
        pair.sets()


def test_a_missing_user_changes_nothing(pair: Pair) -> None:
    [new] = pair.sets()
    new.entries[f"{pair.target}/z"] = Entry("file", b"", 0o600, "no-such-user", "root")
    for function in (check, install):
        with pytest.raises(Permission, match='user "no-such-user", which this machine lacks'):
            function(pair.config, [new])
    assert (pair.target / "main.cfg").read_text() == "old"


def test_a_link_that_nobody_else_can_change_is_followed(pair: Pair) -> None:
    (pair.target / "main.cfg").rename(pair.target / "real.cfg")
    (pair.target / "main.cfg").symlink_to("../app/real.cfg")
    install(pair.config, pair.sets("main.cfg"))
    assert (pair.target / "real.cfg").read_text() == "new"


@pytest.mark.parametrize("link", ["sub", "sub/a.cfg"])
@pytest.mark.parametrize("how", ["mode", pytest.param("owner", marks=as_root)])
def test_a_link_that_another_user_can_change_is_not(pair: Pair, link: str, how: str) -> None:
    other = pair.target.with_name("other")
    for directory in (pair.source, other):
        (directory / "sub").mkdir(parents=True)
        (directory / "sub/a.cfg").write_text(directory.name)
    (pair.target / link).parent.mkdir(exist_ok=True)
    (pair.target / link).symlink_to(other / link)
    os.chmod(pair.target, 0o775) if how == "mode" else os.chown(pair.target, NOBODY, 0)
    for function in (current, check, install):
        with pytest.raises(Permission, match="a symlink that another user can change"):
            function(pair.config, pair.sets("sub/a.cfg"))
    install(pair.config, pair.sets())  # Inside a directory, the link itself is replaced.
    assert not (pair.target / link).is_symlink()
    assert (other / "sub/a.cfg").read_text() == "other"


def test_a_directory_that_becomes_a_link_meanwhile_is_not_followed(pair, monkeypatch) -> None:
    other, stage = pair.target.with_name("other"), writing._stage
    other.mkdir()

    def swap_first(change, **how) -> None:
        pair.target.rename(pair.target.with_name("moved"))
        pair.target.symlink_to(other)
        stage(change, **how)

    monkeypatch.setattr(writing, "_stage", swap_first)
    with pytest.raises(Permission, match="cannot be written"):
        install(pair.config, pair.sets())
    assert not list(other.iterdir())


def test_hard_links(pair: Pair) -> None:
    for directory in (pair.source, pair.target):
        os.link(directory / "main.cfg", directory.with_name("other"))
    install(pair.config, pair.sets())
    assert pair.target.with_name("other").read_text() == "old"
    pair.source.chmod(0o777)
    with pytest.raises(Permission, match="is a hard link"):
        pair.sets()


# Refusals.


@pytest.mark.parametrize(
    ("spoil", "said"),
    [
        (lambda app: (app / "main.cfg").chmod(0o4755), "is setuid"),
        (lambda app: os.mkfifo(app / "pipe"), "a socket, a pipe or a device"),
        (lambda app: (app / "a\udcff").touch(), "a name that is not text"),
        (lambda app: app.with_name("operator-key.pem").write_text("new"), "holds the key"),
        (shutil.rmtree, "which files: of app names, is missing"),
    ],
)
def test_what_is_never_read(pair: Pair, spoil, said: str) -> None:
    spoil(pair.source)
    with pytest.raises(InvalidConfiguration, match=said):
        pair.sets()
    assert digests([str(pair.source)], ())


@pytest.mark.parametrize(
    "name",
    ["", "..", "nefia.yaml", "operator-pub.pem", "cluster-ca-key.pem.old", "state/x", ".push"],
)
def test_nefias_own_files_are_neither_read_nor_written(pair: Pair, name: str) -> None:
    path = os.path.normpath(pair.target.parent / name)
    files = FileSet("app", (path,), {path: Entry("file", b"x", 0o600, "root", "root")})
    for function in (current, install):
        with pytest.raises(InvalidConfiguration, match="must not be copied"):
            function(pair.config, [files])


@pytest.mark.parametrize(
    ("name", "mode"), [("../escaped", 0o600), ("link/below", 0o600), ("program", 0o4755)]
)
def test_a_damaged_set_is_refused(pair: Pair, name: str, mode: int) -> None:
    (pair.source / "link").symlink_to("..")
    [new] = pair.sets()
    new.entries[f"{pair.target}/{name}"] = replace(
        new.entries[f"{pair.target}/main.cfg"], mode=mode
    )
    with pytest.raises(InvalidConfiguration, match="invalid"):
        install(pair.config, [new])


def test_a_file_does_not_replace_a_named_directory(pair: Pair) -> None:
    (pair.source / "data").touch()
    (pair.target / "data").mkdir()
    with pytest.raises(InvalidConfiguration, match="is a directory here, and a file"):
        install(pair.config, pair.sets("data"))


@pytest.mark.parametrize(("limit", "value"), [("MAX_BYTES", 2), ("MAX_ENTRIES", 1)])
def test_limits(pair: Pair, monkeypatch, limit: str, value: int) -> None:
    module = scans if limit == "MAX_DEPTH" else trees
    monkeypatch.setattr(module, limit, value + 1)
    pair.sets()
    monkeypatch.setattr(module, limit, value)
    with pytest.raises(TooLarge, match=r"main\.cfg"):
        pair.sets()


# Validators.


@pytest.mark.release
@with_namespaces
def test_the_validator_sees_the_new_files_while_the_old_ones_are_live(pair: Pair) -> None:
    pair.change_everything()
    listing, script = pair.listing(), pair.target.with_name("scripts") / "validate"
    compare = f"diff -r --no-dereference {pair.source} {pair.target}"
    content = f'#!/bin/sh -e\n{compare}\n[ "$(stat -c %a {pair.target}/kept)" = "$MODE" ]\n'
    new = pair.sets(validate=[script], env={"MODE": "750"})
    check(pair.config, new, {script: File(content.encode(), 0o755)})
    assert pair.listing() == listing
    assert not script.parent.exists()


@pytest.mark.release
@pytest.mark.parametrize(
    ("command", "said"),
    [
        (["sh", "-c", "echo error in line 3; exit 1"], "refuses the files\nerror in line 3"),
        (["sh", "-c", "echo error: $TOKEN; exit 1"], "refuses the files\nerror: "),
        (["/no-such-program"], "cannot be run\n/no-such-program: No such file"),
    ],
)
def test_a_validator_that_fails(pair: Pair, command: list[str], said: str) -> None:
    new = pair.sets(validate=command, env={"TOKEN": "hunter2-hunter2"})
    install(pair.config, new)
    with pytest.raises(NefiaError, match=f"validate of app {said}") as caught:
        check(pair.config, new)
    assert "hunter2" not in caught.value.message


@pytest.mark.release
@pytest.mark.parametrize("script", ["yes", "exec >&- 2>&-; sleep 60"])
def test_a_validator_has_a_time_limit(pair: Pair, monkeypatch, script: str) -> None:
    monkeypatch.setattr(validator, "VALIDATE_SECONDS", 1.0)
    new = pair.sets(validate=["sh", "-c", script])
    install(pair.config, new)
    with pytest.raises(InvalidConfiguration, match="did not finish within 1 s"):
        check(pair.config, new)


@pytest.mark.release
@as_root
@with_namespaces
def test_the_validator_runs_as_the_services_user(pair: Pair) -> None:
    [new] = pair.sets(validate=["sh", "-c", "id -un; exit 1"])
    with pytest.raises(InvalidConfiguration, match="\nnobody"):
        check(pair.config, [replace(new, user="nobody")])


@pytest.mark.release
@as_root
@with_namespaces
def test_the_validator_has_the_groups_and_variables_of_the_services_programs(pair: Pair) -> None:
    script = "echo $USER $HOME $(grep Groups /proc/self/status) end; exit 1"
    [new] = pair.sets(validate=["sh", "-c", script])
    with pytest.raises(InvalidConfiguration, match="\nnobody /nonexistent Groups: end"):
        check(pair.config, [replace(new, user="nobody")])


@pytest.mark.release
@with_namespaces
def test_the_view_may_be_built_beside_the_files(pair: Pair, monkeypatch) -> None:
    monkeypatch.setattr("tempfile.tempdir", str(pair.target.parent))
    check(pair.config, pair.sets(validate=["grep", "new", pair.target / "main.cfg"]))


def test_a_file_that_cannot_be_copied_hides_no_edit_beside_it(pair: Pair) -> None:
    os.mkfifo(pair.target / "a-pipe")
    [service] = pair.config.services
    before = digests(service.files, ())
    (pair.target / "main.cfg").write_text("edited")
    assert digests(service.files, ()) != before
    places = "--config", str(pair.config.path), "--state-dir", str(pair.config.state_dir)
    assert "a-pipe is a socket, a pipe or a device" in run(*places, "config", "check").stderr
    shutil.rmtree(pair.target)
    assert "which files: of app names, is missing" in run(*places, "config", "check").stderr


def _compile(directory: Path) -> Path:
    (directory / "app.py").write_text("print()")
    (directory / "__pycache__").mkdir(exist_ok=True)
    (directory / "__pycache__/app.pyc").write_text(f"compiled in {directory}")
    return directory / "__pycache__/app.pyc"


def test_bytecode_is_not_copied_not_deleted_and_no_change(pair: Pair) -> None:
    _compile(pair.source)
    install(pair.config, pair.sets())
    assert (pair.target / "app.py").exists()
    assert not (pair.target / "__pycache__/app.pyc").exists()

    before = digests([str(pair.target)], ())
    bytecode = _compile(pair.target)
    assert digests([str(pair.target)], ()) == before
    assert install(pair.config, pair.sets()) == []
    assert bytecode.exists()


def test_the_bytecode_that_an_earlier_release_has_packed_is_left_out(pair: Pair, monkeypatch):
    _compile(pair.source)
    bytecode = _compile(pair.target)
    with monkeypatch.context() as released:
        released.setattr(scans, "BYTECODE", "")
        [packed] = pair.sets()
    assert str(bytecode) in packed.entries

    assert install(pair.config, [packed]) == [str(pair.target / "main.cfg")]
    assert packed.without_bytecode().entries == pair.sets()[0].entries
