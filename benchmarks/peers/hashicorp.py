"""hashicorp/raft on BoltDB, built from Debian's packages of both."""

import os
import shutil
import subprocess
from functools import cache
from pathlib import Path

from benchmarks.peers.lines import LineCluster
from tests import ROOT

DEBIAN_SOURCES = Path("/usr/share/gocode")
PACKAGES = "golang-go golang-github-hashicorp-raft-dev golang-github-hashicorp-raft-boltdb-dev"


@cache
def build() -> str:
    """Compile the node, and return its path."""
    program, source = ROOT / ".nox" / "hashicorp_node", Path(__file__).parent / "hashicorp_node.go"
    environment = os.environ | {"GO111MODULE": "off", "GOPATH": str(DEBIAN_SOURCES), "GOFLAGS": ""}
    subprocess.run(["go", "build", "-o", program, source], env=environment, check=True)
    return str(program)


class HashicorpCluster(LineCluster):
    @staticmethod
    def missing() -> str:
        """Return the command that installs Go and the libraries, or "" if they are installed."""
        library = DEBIAN_SOURCES / "src/github.com/hashicorp/raft-boltdb"
        return "" if shutil.which("go") and library.exists() else f"apt-get install {PACKAGES}"

    def __init__(self, directory: Path) -> None:
        super().__init__(directory, [build()])
