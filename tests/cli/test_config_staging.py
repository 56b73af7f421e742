"""`config push --file` packs what a copy to the live path would give, and leaves that alone."""

import shutil

import pytest
from msgspec.structs import replace

from nefia.base.errors import InvalidArgument, InvalidConfiguration
from tests.cli.builds import SCRIPT, Build, write
from tests.config.pushed_files import as_root, with_namespaces
from tests.config.pushed_files import open_directory as open_directory

pytestmark = [pytest.mark.slow, as_root, with_namespaces]


@pytest.fixture
def build(open_directory):
    return Build(open_directory)


def test_the_bundle_is_that_of_a_copy_and_the_live_files_stay(build):
    before = build.present()
    staged = build.staged()
    assert build.present() == before

    shutil.rmtree(build.live)
    shutil.copytree(build.dist, build.live)
    build.live.chmod(0o755)
    assert staged == replace(build.present(), built=(str(build.live),))


@pytest.mark.release
def test_a_secret_within_the_directory_has_its_own_source_and_stays_private(build, open_directory):
    (build.dist / ".env").unlink()
    write(open_directory / "secret", "TOKEN=new", 0o644)
    path = f"{build.live}/.env"
    [files] = build.staged({path: str(open_directory / "secret")}).file_sets
    assert files.entries[path].content == b"TOKEN=new"
    assert files.entries[path].mode == 0o600


@pytest.mark.release
def test_the_first_deployment_needs_no_live_directory(build):
    shutil.rmtree(build.live)
    [files] = build.staged().file_sets
    assert files.entries[f"{build.live}/run"].content == SCRIPT.format(2).encode()
    assert not build.live.exists()


@pytest.mark.release
@pytest.mark.parametrize(
    ("spoil", "named"),
    [
        (lambda dist: shutil.chown(dist / "run", "nobody"), "live/run"),
        (lambda dist: write(dist / "run", "#!/bin/sh\ndocker run web\n", 0o755), "accept_unfenced"),
        (lambda dist: (dist / ".env").unlink(), "live/.env"),
        (lambda dist: (dist / "back").symlink_to(dist / "run"), "live/back leads to"),
        (lambda dist: (dist / "run").chmod(0o4755), "dist/run"),
    ],
)
def test_a_source_is_held_to_the_rules_for_live_files(build, spoil, named):
    spoil(build.dist)
    with pytest.raises(InvalidConfiguration, match=named):
        build.staged()


def test_a_wrong_path_is_named(build):
    with pytest.raises(InvalidArgument, match="/etc/passwd") as refusal:
        build.staged({"/etc/passwd": str(build.dist)})
    assert str(build.live) in refusal.value.hint
    with pytest.raises(InvalidConfiguration, match="is a directory here"):
        build.staged({str(build.live): str(build.dist / "run")})
    shutil.rmtree(build.dist)
    with pytest.raises(InvalidArgument, match="dist"):
        build.staged()
