"""Install nefia with pipx and with uv (docs/start/install.md), and from a wheel and a git URL.

It needs root and a package index. Each installation has a mount namespace of its own, in which the
directories that the manual writes to are overlays, so the machine stays as it is.
"""

import json
import os
import signal
import subprocess
import sys
from pathlib import Path

import httpx2
import pytest

from nefia import __version__
from tests import ROOT
from tests.lab.hosts import needs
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
    directory.chmod(0o755)  # The portal runs as another user.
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
            assert any(each["event"] == "web_service" for each in events), "nothing took over"
        finally:
            demo.terminate()
            demo.communicate()


def test_the_demo_runs_from_a_wheel(workdir: Path):
    build = [sys.executable, "-m", "hatchling", "build", "-t", "wheel", "-d", workdir]
    subprocess.run(build, cwd=ROOT, check=True)
    [wheel] = workdir.glob("*.whl")
    run_demo(str(wheel), workdir)


def test_the_demo_runs_from_a_git_url(workdir: Path):
    run_demo(f"git+{ROOT.as_uri()}", workdir)


@needs("unshare", "systemd-analyze")
@pytest.mark.parametrize("tool", ["pipx", "uv"])
def test_the_manuals_commands_install_the_program_its_units_and_its_docs(tool, workdir: Path):
    [block] = [block for block in blocks("docs/start/install.md") if "pipx install" in block.text]
    pipx, uv, *afterwards = (command for command, _ in commands(block))
    environment = os.environ | {
        "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
        "TMPDIR": str(workdir),
        "PIPX_HOME": f"{workdir}/pipx",
        "PIPX_MAN_DIR": f"{workdir}/man",
        "UV_TOOL_DIR": f"{workdir}/uv",
    }
    script = "\n".join([OVERLAYS, pipx if tool == "pipx" else uv, *afterwards, CHECKS])
    argv = ["unshare", "--mount", "bash", "-ex", "-o", "pipefail", "-c", script]
    subprocess.run(argv, cwd=ROOT, env=environment, check=True)


@pytest.mark.parametrize("tool", ["pipx", "uv"])
def test_the_check_before_an_upgrade_runs_this_version_and_installs_nothing(tool, workdir: Path):
    [block] = [block for block in blocks("docs/operate/upgrading.md") if "pipx run" in block.text]
    [check] = (command for command, _ in commands(block) if command.startswith(tool))
    config = workdir / "nefia.yaml"
    environment = os.environ | {
        "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
        "PIPX_HOME": f"{workdir}/pipx",
        "UV_TOOL_DIR": f"{workdir}/uv",
        "NEFIA_CONFIG": str(config),
    }

    def exit_code(text: str) -> int:
        config.write_text(text)
        return subprocess.run(["sh", "-c", check], cwd=ROOT, env=environment).returncode

    assert exit_code("services: [{name: app, kind: command, run: [sleep, infinity]}]") == 0
    assert exit_code("cluster: {node_id: node-1}") == 2
    assert not [*workdir.glob("pipx/venvs/nefia"), *workdir.glob("uv/nefia")]
