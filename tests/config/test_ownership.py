"""Finding the users besides root that could change what root runs, and the messages about them."""

import os
from collections.abc import Callable
from pathlib import Path

import pytest

from nefia.config.schema.services import HookConfig, WireguardConfig
from nefia.config.schema.top_level import ClusterConfig, Config
from nefia.config.validation.ownership import trusted_paths
from nefia.config.validation.programs import lacking
from nefia.config.validation.root_only import why_not_root_only

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="gives files to another user")

NOBODY = 65534


@pytest.fixture
def file(tmp_path: Path) -> Path:
    """A file owned by root, in a directory owned by root."""
    path = tmp_path / "directory" / "file"
    path.parent.mkdir(mode=0o755)
    path.touch(mode=0o644)
    return path


def test_a_file_that_only_root_can_change_is_safe(file: Path) -> None:
    assert why_not_root_only(file) is None
    assert why_not_root_only(file.parent / "not there") is None


@pytest.mark.parametrize(
    ("spoil", "says"),
    [
        (lambda f: os.chown(f, NOBODY, 0), "{0} belongs to the user nobody; chown root {0}"),
        (lambda f: f.chmod(0o666), "{0} may be written by others (mode 0666); chmod go-w {0}"),
        (lambda f: f.chmod(0o620), "{0} may be written by others (mode 0620); chmod go-w {0}"),
        (
            lambda f: f.parent.chmod(0o777),
            "{1} may be written by others (mode 0777); chmod go-w {1}",
        ),
        (
            lambda f: os.chown(f.parent, NOBODY, 0),
            "{1} belongs to the user nobody, who can replace its content; "
            "use a directory that root owns",
        ),
    ],
)
def test_the_file_and_its_parent_directories_are_checked(
    file: Path, spoil: Callable[[Path], None], says: str
) -> None:
    spoil(file)
    assert why_not_root_only(file) == says.format(file, file.parent)


def test_a_directory_like_tmp_may_hold_a_file_but_no_state(file: Path) -> None:
    file.parent.chmod(0o1777)
    assert why_not_root_only(file) is None
    assert "chmod go-w" in (why_not_root_only(file.parent) or "")


def test_links_are_followed_and_judged_themselves(file: Path, tmp_path: Path) -> None:
    link = tmp_path / "link"
    link.symlink_to("directory/../directory/file")
    assert why_not_root_only(link) is None
    os.chown(link, NOBODY, 0, follow_symlinks=False)
    assert why_not_root_only(link) == f"{link} belongs to the user nobody; chown -h root {link}"
    os.chown(link, 0, 0, follow_symlinks=False)
    file.chmod(0o666)
    assert str(file) in (why_not_root_only(link) or "")


def test_a_circle_of_links_is_left_to_the_open_call(tmp_path: Path) -> None:
    (tmp_path / "a").symlink_to("b")
    (tmp_path / "b").symlink_to("a")
    assert why_not_root_only(tmp_path / "a") is None


def test_a_missing_file_in_a_directory_like_tmp_may_come_from_anybody(file: Path) -> None:
    file.parent.chmod(0o1777)
    missing = file.with_name("missing")
    assert "other users could create it in" in (why_not_root_only(missing) or "")
    assert why_not_root_only(missing, is_made_by_us=True) is None


@pytest.mark.parametrize(
    ("before", "mode"),
    [
        ((), None),
        (("sh",), None),
        (("sh",), 0o644),
        (("sh", "-o", "errexit"), 0o755),
        (("env", "A=1"), 0o755),
        (("timeout", "5"), 0o755),
        (("/bin/sh", "-c"), 0o755),
        (("/bin/sh", "-c"), None),
        (("sh", "-e", "-o", "pipefail"), None),
        (("env", "A=1", "-u", "B"), None),
        (("timeout", "-s", "KILL", "5", "nice", "-n", "5"), None),
        (("flock", "/run/lock/x"), None),
    ],
)
def test_every_program_that_a_command_line_names_is_checked(
    file: Path, before: tuple[str, ...], mode: int | None
) -> None:
    """`mode` is None for a program that does not exist yet."""
    file.unlink()
    if mode is not None:
        file.touch(mode=mode)
    hook = HookConfig(name="h", on_promote=(*before, str(file)))
    cluster = ClusterConfig(data_dir=file.parent)
    config = Config(path=None, state_dir=file.parent, cluster=cluster, services=(hook,))
    assert ("services[0].on_promote", file) in trusted_paths(config)


@pytest.mark.parametrize(
    ("line", "found"),
    [
        (("sh", "-ec", "cd /x && {0} a; if ! {1}; then $C; fi"), ("{0}", "{1}")),
        (("bash", "-lc", "A=1 exec {0} >/dev/null | (nohup {1} &)"), ("{0}", "{1}")),
        (("./a.sh",), ("./a.sh",)),
        (("sh", "a.sh"), ("./a.sh",)),
        (("python3", "-m", "http.server"), ()),
        (("sh", "-s"), ()),
        (("python3", "-s", "-O", "-I", "{0}"), ("{0}",)),
        (("sh", "-c", "sed 's|a/b|c|' | sh -c 'true; {0}'"), ("{0}",)),
        (("sh", "-c", 'echo "$({0})"; {1} "a"'), ("{0}", "{1}")),
    ],
)
def test_a_missing_file_is_found_wherever_a_line_names_it(
    tmp_path: Path, line: tuple[str, ...], found: tuple[str, ...]
) -> None:
    missing = [str(tmp_path / name) for name in ("one.sh", "two.sh")]
    hook = HookConfig(name="h", on_promote=tuple(word.format(*missing) for word in line))
    config = Config(
        path=None, state_dir=tmp_path, cluster=ClusterConfig(data_dir=tmp_path), services=(hook,)
    )
    assert lacking(config) == [word.format(*missing) for word in found]
    decides = {str(path) for key, path in trusted_paths(config) if key == "services[0].on_promote"}
    assert {os.path.normpath(word) for word in lacking(config)} <= decides


def test_a_relative_path_is_no_certain_file() -> None:
    assert "write an absolute path" in (why_not_root_only(Path("a.sh")) or "")


def test_programs_in_the_hooks_of_a_tunnel_are_checked(file: Path, tmp_path: Path) -> None:
    file.chmod(0o755)
    tunnel = tmp_path / "wg0.conf"
    tunnel.write_text(f"[Interface]\nPostUp = true; '{file}' %i\npredown={file}2 x\n")
    service = WireguardConfig(name="w", config=tunnel)
    cluster = ClusterConfig(data_dir=tmp_path)
    config = Config(path=None, state_dir=tmp_path, cluster=cluster, services=(service,))
    found = [path for key, path in trusted_paths(config) if key == "services[0].config"]
    assert {tunnel, file, file.with_name("file2")} <= {*found}
