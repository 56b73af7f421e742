"""Reads and replaces the private key in the bytes of a tunnel's file.

A replaced key stays in the file as a comment, which wg-quick ignores:

    # FormerPrivateKey = ...
    PrivateKey = ...

The hub encrypts replicated secrets with its key, and needs a former key to decrypt the older
secrets. With both keys in one file, no failover can find a node that has only the new key. The
comment also marks the former key, so that no push puts it in force again.
"""

import re

from attrs import frozen

_KEY = rb"([A-Za-z0-9+/]{43}=)"
_PRESENT = re.compile(rb"(?im)^[ \t]*PrivateKey[ \t]*=[ \t]*" + _KEY)
_FORMER = re.compile(rb"(?im)^#[ \t]*FormerPrivateKey[ \t]*=[ \t]*" + _KEY + rb"[ \t]*\r?$\n?")


@frozen(repr=False)
class HubKeys:
    present: str
    """The `PrivateKey`, or "" if the file has none."""
    former: tuple[str, ...] = ()
    """The keys that it has replaced, newest first."""

    @classmethod
    def of(cls, content: bytes) -> HubKeys:
        found = _PRESENT.findall(content)
        present = found[-1] if found else b""  # As in wg, the last one counts.
        return cls(present.decode(), tuple([key.decode() for key in _FORMER.findall(content)]))

    def replaced_by(self, key: str) -> HubKeys:
        return HubKeys(key, (self.present, *self.former))

    def written_into(self, content: bytes) -> bytes:
        """Return the file with these keys in place of its own. It must have a `PrivateKey` line."""
        newline = "\r\n" if b"\r\n" in content else "\n"
        lines = [f"# FormerPrivateKey = {key}" for key in self.former]
        lines.append(f"PrivateKey = {self.present}")
        return _PRESENT.sub(lambda _: newline.join(lines).encode(), _FORMER.sub(b"", content))
