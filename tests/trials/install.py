"""Install nefia with pipx and with uv (docs/start/install.md), and from a wheel and a git URL.

It needs root and a package index. Each installation has a mount namespace of its own, in which the
directories that the manual writes to are overlays, so the machine stays as it is.
"""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import tempfile
from pathlib import Path

import httpx2

from nefia import __version__
from tests import ROOT
from tests.manual.pages import blocks, commands

DEMO_SECONDS = 180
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
ls -L doc/nefia/docs/start/install.md man/man1/nefia.1 bash-completion/completions/nefia \\
    zsh/site-functions/_nefia fish/vendor_completions.d/nefia.fish
"""


def run_demo(source: str, directory: Path) -> None:
    """Install `source` without extras, and see the demo's service move when its leader dies."""
    subprocess.run([sys.executable, "-m", "venv", directory], check=True)
    subprocess.run([directory / "bin/pip", "install", "--quiet", source], cwd="/", check=True)
    argv = ["timeout", str(DEMO_SECONDS), directory / "bin/nefia", "dev", "--portal", "-o", "json"]
    with subprocess.Popen(argv, cwd="/", stdin=subprocess.DEVNULL, stdout=subprocess.PIPE) as demo:
        try:
            events = map(json.loads, demo.stdout)
            started = next(each for each in events if each["event"] == "started")
            assert "<form" in httpx2.get(started["sign_in_url"], trust_env=False, timeout=30).text
            [leader] = [each for each in started["nodes"] if each["is_leader"]]
            os.kill(leader["pid"], signal.SIGKILL)
            assert any(each["event"] == "web_service" for each in events)
        finally:
            demo.terminate()
            demo.communicate()
    print(f"passed: the demo from {source}", flush=True)


def run_demos() -> None:
    with tempfile.TemporaryDirectory(prefix="nefia-install-") as name:
        (directory := Path(name)).chmod(0o755)
        build = [sys.executable, "-m", "hatchling", "build", "-t", "wheel", "-d", name]
        subprocess.run(build, cwd=ROOT, check=True)
        [wheel] = directory.glob("*.whl")
        run_demo(str(wheel), directory / "wheel")
        run_demo(f"git+{ROOT.as_uri()}", directory / "git")


def main() -> None:
    run_demos()
    [block] = [block for block in blocks("docs/start/install.md") if "pipx install" in block.text]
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
