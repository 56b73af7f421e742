"""The text of a new tunnel's file, as `nefia tunnel init` writes it."""

from collections.abc import Sequence

from nefia.config.tunnel.wg_quick import Interface


def tunnel_text(
    private_key: str, addresses: Sequence[Interface], port: int, mtu: int | None = None
) -> str:
    lines = [
        "# Keep this file the same on every node. Add peers with `nefia tunnel add NAME`.",
        "[Interface]",
        f"PrivateKey = {private_key}",
        f"ListenPort = {port}",
        f"Address = {', '.join(map(str, addresses))}",
        *([f"MTU = {mtu}"] if mtu else []),
    ]
    return "\n".join(lines) + "\n"
