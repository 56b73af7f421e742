import shutil
import subprocess
import sys

import pytest

from nefia.base.build import build_id
from tests import ROOT

pytestmark = pytest.mark.slow


@pytest.mark.release
def test_the_build_id_follows_the_source_and_not_its_place(tmp_path):
    def copys_id():
        ask = "from nefia.base.build import build_id; print(build_id(), end='')"
        return subprocess.check_output([sys.executable, "-c", ask], cwd=tmp_path, text=True)

    shutil.copytree(ROOT / "nefia", tmp_path / "nefia", ignore=shutil.ignore_patterns("*.pyc"))
    assert copys_id() == build_id()
    with (tmp_path / "nefia" / "raft" / "core.py").open("a") as file:
        file.write("\n")
    assert copys_id() != build_id()
