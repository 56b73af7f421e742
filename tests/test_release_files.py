"""A release's checksums and SBOM. tests/trials/test_carried_python.py makes a real SBOM."""

import json
import subprocess
from pathlib import Path

from ruamel.yaml import YAML

from tests import ROOT
from tests.manual.pages import commands, section
from tools.sbom import add_conda_records

PACKAGE = "nefia_1.0+7_amd64.deb"


def make(file: Path, text: str = "") -> None:
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text(text)


def test_the_manuals_check_notices_a_damaged_download(tmp_path: Path):
    workflow = YAML(typ="safe").load(ROOT / ".github/workflows/release.yaml")
    [collect] = [it for it in workflow["jobs"]["publish"]["steps"] if "sha256sum" in str(it)]
    [block] = section("docs/start/install.md", "From a release's files")
    (check, _), _ = commands(block)
    built = (f"built/files-amd64/{PACKAGE}", "built/files-arm64/nefia_1.0+7_arm64.deb")
    for name in (*built, "compose.yaml", "scripts/prepare-host"):
        make(tmp_path / name, name)

    subprocess.run(["sh", "-ec", collect["run"]], cwd=tmp_path, check=True)

    release = tmp_path / "release"
    listed = (release / "SHA256SUMS").read_text().split()[1::2]
    assert {*listed, "SHA256SUMS"} == {each.name for each in release.iterdir()}
    (release / "nefia_1.0+7_arm64.deb").unlink()
    assert subprocess.run(check, shell=True, cwd=release).returncode == 0
    make(release / PACKAGE, "cut off")
    assert subprocess.run(check, shell=True, cwd=release).returncode != 0


def test_nothing_is_published_with_a_library_past_its_end_of_life():
    jobs = YAML(typ="safe").load(ROOT / ".github/workflows/release.yaml")["jobs"]
    [check] = [it for it in jobs["build"]["steps"] if "-m tools.end_of_life" in it.get("run", "")]
    assert check.keys() == {"name", "run"}, "it runs for each architecture, and may not fail"
    assert "build" in jobs["publish"]["needs"]


def test_the_sbom_has_only_the_conda_packages_of_which_a_file_is_carried(tmp_path: Path):
    installation = tmp_path / "installation"
    carried = tmp_path / "carried"
    files = {
        "openssl": ["bin/openssl", "lib/libssl.so.3"],
        "tk": ["lib/libtk.so", "share/licenses/tk/terms"],
        "ca-certificates": ["cert.pem"],
    }
    for name, paths in files.items():
        make(installation / f"conda-meta/{name}.json", json.dumps({"files": paths}))
    make(carried / "lib/libssl.so.3")
    make(carried / "share/licenses/tk/terms")
    (carried / "cert.pem").symlink_to(carried / "lib/libssl.so.3")

    add_conda_records(installation, carried)

    assert [each.stem for each in carried.glob("conda-meta/*")] == ["openssl"]
