"""The check of `nefia cluster join` that the new machine can have the cluster's tunnels."""

from contextlib import suppress
from functools import partial
from pathlib import Path

from nefia.base.encodings import decode_text
from nefia.base.errors import Conflict
from nefia.config.parsing.services_block import services_in
from nefia.config.tunnel.wg_quick import parse_tunnel_file
from nefia.guard.kinds.link_owner import why_foreign
from nefia.provisioning.join_answer import JoinAnswer


def require_free_links(answer: JoinAnswer) -> None:
    """Raise Conflict if one of this machine's own links has the name of a tunnel."""
    services = services_in(answer.shared) if answer.shared else []
    tunnels = {each["config"] for each in services if each.get("kind") == "wireguard"}
    for file in (each for each in answer.files if each.path in tunnels):
        name = Path(file.path).stem
        hub = partial(parse_tunnel_file, decode_text(file.content, "replace"))
        with suppress(OSError, ValueError):  # Only root may read a link's key. The daemon does.
            if why := why_foreign(name, hub):
                raise Conflict(
                    f"the cluster's tunnel is {name}, but {why}",
                    hint=f"give this machine's {name} another name, and run the command again; "
                    "it reuses the pending key, which is all that it has written",
                )
