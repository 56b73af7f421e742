"""`nefia mcp serve` with another implementation's client: the MCP inspector's command line.

It is on npm: `npm install -g @modelcontextprotocol/inspector@2.19.0`. The tests
are skipped where `mcp-inspector` is not on the PATH.
"""

import json
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from nefia.cli.mcp.tools import TOOLS
from tests.lab.cluster import new_cluster
from tests.lab.daemon import PATIENT, Daemon

INSPECTOR = shutil.which("mcp-inspector")
TOOL_HAS_FAILED = 5
"""The inspector's exit code for a result with `isError`."""
SECONDS = 60.0

pytestmark = [
    pytest.mark.end_to_end,
    pytest.mark.skipif(INSPECTOR is None, reason="needs mcp-inspector of npm on the PATH"),
]


@pytest.fixture
def daemon(workdir: Path) -> Iterator[Daemon]:
    with new_cluster(workdir, 1, raft=PATIENT) as cluster:
        [one] = cluster.daemons
        one.start()
        one.wait_ready()
        yield one


def inspect(daemon: Daemon, method: str, *options: str, serve: tuple[str, ...] = ()) -> Any:
    program, *arguments = daemon.argv("mcp", "serve", *serve)
    servers = daemon.state_dir.parent / "servers.json"
    server = {"command": program, "args": arguments}
    servers.write_text(json.dumps({"mcpServers": {"nefia": server}}))
    chosen = ["--config", str(servers), "--server", "nefia"]
    done = subprocess.run(
        [str(INSPECTOR), "--cli", *chosen, "--method", method, *options],
        capture_output=True,
        text=True,
        timeout=SECONDS,
        check=False,
    )
    assert done.returncode in (0, TOOL_HAS_FAILED), done.stdout + done.stderr
    return json.loads(done.stdout)


def test_a_session(daemon: Daemon) -> None:
    tools = inspect(daemon, "tools/list")["tools"]
    assert len(tools) == len(TOOLS) - 1  # tunnel.add needs an option.

    made = inspect(daemon, "tools/call", "--tool-name", "nefia.cluster.init")
    assert made["isError"] is False
    assert made["structuredContent"]["cluster_id"] == daemon.status()["cluster_id"]

    again = inspect(daemon, "tools/call", "--tool-name", "nefia.cluster.init")
    assert again["isError"] is True
    assert again["content"][0]["text"].startswith("already_initialized: ")

    listed = inspect(
        daemon,
        "tools/call",
        "--tool-name",
        "nefia_cluster_members",
        serve=("--tool-names", "underscore"),
    )
    assert [each["id"] for each in listed["structuredContent"]["members"]] == [daemon.node_id]


def test_read_only(daemon: Daemon) -> None:
    """The inspector calls no tool that is not listed. test_mcp_server.py tries that."""
    tools = inspect(daemon, "tools/list", serve=("--read-only",))["tools"]
    names = {each["name"] for each in tools}
    assert "nefia.cluster.status" in names
    assert "nefia.cluster.init" not in names
