"""Lists and calls the tools of an MCP server from a shell, with the official client.

python -m tests.cli.mcp.shell_agent SERVER list
python -m tests.cli.mcp.shell_agent SERVER call TOOL [ARGUMENTS]

SERVER is the server's command line, and ARGUMENTS is a JSON object. Progress goes to stderr. The
exit code is 1 if the tool answers with an error.
"""

import json
import shlex
import sys

import trio
from mcp.client import Client
from mcp.client.stdio import StdioServerParameters, stdio_client
from mcp.shared.exceptions import MCPError


def connect(server: str) -> Client:
    program, *arguments = shlex.split(server)
    return Client(stdio_client(StdioServerParameters(command=program, args=arguments)))


async def list_tools(server: str) -> int:
    """Print what most clients show to a model, which does not include the output schemas."""
    async with connect(server) as client:
        print(client.instructions)
        for tool in (await client.list_tools()).tools:
            print(f"\n## {tool.name}\n{tool.description}\n{json.dumps(tool.input_schema)}")
    return 0


async def show_progress(progress: float, total: float | None, message: str | None) -> None:
    print(f"progress: {message}", file=sys.stderr)


async def call_tool(server: str, name: str, arguments: str = "{}") -> int:
    given = json.loads(arguments)
    async with connect(server) as client:
        try:
            result = await client.call_tool(name, given, progress_callback=show_progress)
        except MCPError as error:
            print(error)
            return 1
    for block in result.content:
        print(block.text)
    return 1 if result.is_error else 0


def main() -> None:
    match sys.argv[1:]:
        case [server, "list"]:
            sys.exit(trio.run(list_tools, server))
        case [server, "call", *call] if len(call) in (1, 2):
            sys.exit(trio.run(call_tool, server, *call))
        case _:
            sys.exit(__doc__)


if __name__ == "__main__":
    main()
