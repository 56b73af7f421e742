"""What `nefia config push` tells its daemon, besides the signed digest.

This is a module of its own, so that a daemon without TLS can import it without the code for pushes.
"""

from attrs import frozen


@frozen
class Source:
    """All that the daemon needs to pack the bundle that the command has signed."""

    salt: bytes
    user: str = ""
    rollback_of: str = ""
    """The name of a kept version, or "" for this node's files."""
    force: bool = False
    is_staged: bool = False
    """The command has stored the bundle, since some of its files are not at their live paths."""
