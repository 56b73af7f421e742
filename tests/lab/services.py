"""Services for a site's nefia.yaml."""

import sys
from typing import Any

from tests.lab import trusted, web_service
from tests.lab.network import VIRTUAL_IP


def virtual_ip(address: str = f"{VIRTUAL_IP}/24", name: str = "address") -> dict[str, Any]:
    return {"name": name, "kind": "address", "address": address, "interface": "eth0"}


def command(name: str, *run: object, **keys: Any) -> dict[str, Any]:
    return {"name": name, "kind": "command", "run": trusted.command_line(*run), **keys}


def web_server() -> dict[str, Any]:
    """It listens at port 80, and answers with its node's id and its pid."""
    return command("web", sys.executable, "-I", "-S", web_service.__file__, "serve")
