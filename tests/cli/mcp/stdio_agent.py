"""The official MCP client, connected to `nefia mcp serve` over stdio."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import trio
from mcp.client import Client
from mcp.client.stdio import StdioServerParameters, stdio_client

from tests.lab.daemon import Daemon

SECONDS = 60.0


@asynccontextmanager
async def agent(daemon: Daemon, *options: str) -> AsyncIterator[Client]:
    program, *arguments = daemon.argv("mcp", "serve", *options)
    with trio.fail_after(SECONDS):
        async with Client(
            stdio_client(StdioServerParameters(command=program, args=arguments))
        ) as client:
            yield client


async def done(client: Client, name: str, **arguments: Any) -> dict[str, Any]:
    group = "" if "." in name else "cluster."
    result = await client.call_tool(f"nefia.{group}{name}", arguments)
    assert not result.is_error, result.content
    assert result.structured_content is not None
    structured: dict[str, Any] = result.structured_content
    return structured
