"""The MCP server on stdio: registers the tools, and reports their errors to the agent."""

import signal
from collections.abc import Awaitable, Callable, Container, Iterator, Sequence
from functools import partial
from types import MethodType
from typing import Any, get_args

import trio
from mcp.server.mcpserver import Context, MCPServer
from mcp.server.mcpserver.exceptions import ResourceError, ToolError
from mcp.server.mcpserver.tools import Tool as RegisteredTool
from mcp.shared.exceptions import MCPError
from mcp_types import INVALID_PARAMS, CallToolResult, InputRequiredResult, TextContent
from msgspec import to_builtins
from pydantic import BaseModel, ValidationError

from nefia import __version__
from nefia.api.cluster import GetMembers, GetStatus
from nefia.base.errors import (
    Conflict,
    InvalidArgument,
    NefiaError,
    NoLeader,
    NotFound,
    NotLeader,
    Permission,
    UnknownAction,
)
from nefia.base.text import without_controls
from nefia.cli.mcp.commands import COMMAND_TOOLS, Commands, CommandTool
from nefia.cli.mcp.models import Answer, Verdict
from nefia.cli.mcp.runbook import instructions, runbook
from nefia.cli.mcp.tools import (
    TOOLS,
    Admin,
    DaemonGateway,
    Tool,
    ToolNames,
    tool_name,
)
from nefia.cli.output import next_step

_CORRECTIONS = {
    InvalidArgument.code: "correct the argument, or omit it if it is optional, and call again",
    NotFound.code: "list what exists, and call again with a name, id or key from that list",
    Conflict.code: "look at the current state, and call again only if the change is still needed",
}
"""The next step after an error that has no hint, and that an agent can deal with by itself."""
_REPEAT = "repeat the call with the same arguments, which does nothing twice"
"""The next step of an idempotent tool after an unknown outcome."""


class Server(MCPServer[Any]):
    """Reports every error of a tool, wherever it is raised, with its code and the next step."""

    async def call_tool(
        self, name: str, arguments: dict[str, Any], context: Context[Any, Any] | None = None
    ) -> CallToolResult | InputRequiredResult:
        """Call a tool. Raises MCPError for an unknown name, and ToolError for a bug in nefia."""
        offered = {tool.name: tool for tool in await self.list_tools()}
        if name not in offered:
            return _refusal_of(name)
        tool = offered[name]
        unused = {each for each in tool.input_schema["properties"] if not arguments.get(each)}
        is_idempotent = bool(tool.annotations and tool.annotations.idempotent_hint)
        try:
            return await super().call_tool(name, arguments, context)
        except NefiaError as error:
            return _error_result(error, unused, is_idempotent)
        except ToolError as error:
            match error.__cause__:
                case NefiaError() as cause:
                    return _error_result(cause, unused, is_idempotent)
                case ValidationError() as cause:
                    return _error_result(_invalid_arguments(cause))
            raise


def _refusal_of(name: str) -> CallToolResult:
    """Refuse a tool that is withheld. For one that nefia lacks, MCP asks for a protocol error."""
    known = [tool.name for tool in TOOLS] + [tool.name for tool in COMMAND_TOOLS]
    if name not in {tool_name(each, names) for each in known for names in get_args(ToolNames)}:
        unknown = UnknownAction(f"there is no tool {name!r}", hint="list the tools")
        raise MCPError(code=INVALID_PARAMS, message=error_text(unknown))
    withheld = Permission(
        f"{name} is not available: this server runs with --read-only or --no-membership, or "
        "without --add-devices or --command-queue, or uses other tool names",
        hint="list the tools, and ask the operator for anything that they cannot do",
    )
    return _error_result(withheld)


def _invalid_arguments(error: ValidationError) -> InvalidArgument:
    mistakes = (
        f"{'.'.join(map(str, mistake['loc']))}: {mistake['msg']}" for mistake in error.errors()
    )
    return InvalidArgument("; ".join(mistakes), hint="see the tool's input schema")


def _error_result(
    error: NefiaError, unused: Container[str] = (), is_idempotent: bool = False
) -> CallToolResult:
    """`unused` has the tool's parameters that the call has not set."""
    text = error_text(error, _REPEAT if is_idempotent and error.changed == "unknown" else "")
    if error.code == NotLeader.code and "forward" in unused:
        text += ", or repeat it here with forward=true"
    if error.code == NoLeader.code and "local" in unused:
        text += ". With local=true, this node answers from its own copy, which may be stale"
    return CallToolResult(content=[TextContent(text=text)], is_error=True)


def build(
    admin: Admin,
    *,
    read_only: bool,
    names: ToolNames,
    no_membership: bool = False,
    adds_devices: bool = False,
    command_queues: Sequence[str] = (),
) -> Server:
    """Build the server. The tools that the options forbid are hidden and refused."""
    gateway = DaemonGateway(admin, read_only, no_membership, adds_devices)
    named = partial(tool_name, names=names)
    tools = [
        _registered(tool, tool.function(gateway), named(tool.name), tool.description)
        for tool in TOOLS
        if not gateway.forbidding_option(tool.declared)
    ]
    runs_commands = bool(command_queues) and not read_only
    if runs_commands:
        tools += _command_tools(gateway, command_queues, named)
    server = Server(
        "nefia",
        title="nefia cluster",
        instructions=instructions(named, runs_commands=runs_commands),
        version=__version__,
        log_level="WARNING",
        tools=tools,
        subscriptions=False,  # The tools never change, and the resource announces no change.
    )
    _add_resource_and_prompt(server, gateway, named)
    return server


def _command_tools(
    gateway: DaemonGateway, queues: Sequence[str], named: Callable[[str], str]
) -> Iterator[RegisteredTool]:
    commands = Commands(gateway, queues)
    names = {tool.method.__name__: named(tool.name) for tool in COMMAND_TOOLS}
    for tool in COMMAND_TOOLS:
        description = tool.description.format(queues=", ".join(queues), **names)
        yield _registered(tool, MethodType(tool.method, commands), named(tool.name), description)


def _registered(
    tool: Tool | CommandTool,
    function: Callable[..., Awaitable[BaseModel]],
    name: str,
    description: str,
) -> RegisteredTool:
    """A tool that changes something refuses unknown arguments, such as a misspelt `dry_run`.

    One that only reads ignores them, since n8n adds some of its own to every call.
    """
    registered = RegisteredTool.from_function(
        function, name=name, title=tool.title, description=description, annotations=tool.annotations
    )
    if not tool.annotations.read_only_hint:
        arguments = registered.fn_metadata.arg_model
        arguments.model_config["extra"] = "forbid"
        arguments.model_rebuild(force=True)
        registered.parameters["additionalProperties"] = False
    return registered


def _add_resource_and_prompt(
    server: MCPServer[Any], gateway: DaemonGateway, named: Callable[[str], str]
) -> None:
    @server.resource(
        "nefia://status",
        title="Cluster status",
        description="The verdict, and status and members as this node sees them, as one object.",
        mime_type="application/json",
    )
    async def nefia_status() -> str:
        try:
            status = await gateway.ask(GetStatus())
            members = (await gateway.ask(GetMembers())).json if status.result.cluster_id else None
        except NefiaError as error:
            raise ResourceError(error_text(error)) from None
        verdict = to_builtins(await gateway.verdict(status.result))
        view = _ClusterView(verdict=verdict, status=status.json, members=members)
        return view.model_dump_json(indent=2)

    @server.prompt(
        "nefia_runbook",
        title="nefia runbook",
        description="How to diagnose a nefia cluster, and what to do about each problem.",
    )
    def nefia_runbook(symptom: str = "") -> str:
        return runbook(
            symptom, named, read_only=gateway.read_only, no_membership=gateway.no_membership
        )


class _ClusterView(Answer):
    verdict: Verdict
    status: dict[str, Any]
    members: dict[str, Any] | None


def error_text(error: NefiaError, step: str = "") -> str:
    """Format the code, the message, whether anything changed, and the next step, a line each.

    It is not structured content, since clients check that against the tool's output schema even for
    errors.
    """
    lines = [f"{error.code}: {error.message}", f"changed: {str(error.changed).lower()}"]
    lines += [f"{name}: {value}" for name, value in error.details.items() if value is not None]
    step = step or next_step(error, for_agents=True)
    lines.append(f"next: {step or _CORRECTIONS.get(error.code, 'tell the operator')}")
    # Text that an error quotes must not be able to add a line.
    return "\n".join(without_controls(line).replace("\n", " ") for line in lines)


def serve(server: Server) -> None:
    """Serve MCP on stdin and stdout until the client closes them."""
    # A thread that reads stdin cannot be interrupted, and nothing here needs cleaning up.
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    trio.run(server.run_stdio_async)
