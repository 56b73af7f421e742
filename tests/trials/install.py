"""Install nefia with pipx and with uv, as docs/install.md says.

It needs root and a package index. Each installation has a mount namespace of its own, in which the
directories that the manual writes to are overlays, so the machine stays as it is.
"""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
from pathlib import Path

from nefia import __version__
from tests import ROOT
from tests.manual.pages import blocks, commands

OVERLAYS = """
for lower in /usr/local /etc/systemd/system; do
    layer=$(mktemp -d) && mkdir $layer/upper $layer/work
    mount -t overlay -o lowerdir=$lower,upperdir=$layer/upper,workdir=$layer/work none $lower
done
"""
CHECKS = f"""
cd /
/usr/local/bin/nefia version | grep -F 'nefia {__version__}'
/usr/local/bin/nefia mcp serve --help >/dev/null
cd /etc/systemd/system
systemd-analyze verify nefia.service nefia-guard.service nefia-files.socket nefia-files@.service
cd /usr/local/share
ls -L doc/nefia/docs/install.md man/man1/nefia.1 bash-completion/completions/nefia \\
    zsh/site-functions/_nefia fish/vendor_completions.d/nefia.fish
"""


def main() -> None:
    [block] = [block for block in blocks("docs/install.md") if "pipx install" in block.text]
    pipx, uv, *afterwards = (command for command, _ in commands(block))
    for install in (pipx, uv):
        with tempfile.TemporaryDirectory(prefix="nefia-install-") as directory:
            environment = os.environ | {
                "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
                "TMPDIR": directory,
                "PIPX_HOME": f"{directory}/pipx",
                "PIPX_MAN_DIR": f"{directory}/man",
                "UV_TOOL_DIR": f"{directory}/uv",
            }
            script = "\n".join([OVERLAYS, install, *afterwards, CHECKS])
            argv = ["unshare", "--mount", "bash", "-e", "-o", "pipefail", "-c", script]
            subprocess.run(argv, cwd=ROOT, env=environment, check=True)
        print(f"passed: {install}", flush=True)


if __name__ == "__main__":
    main()
