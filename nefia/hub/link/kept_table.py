"""An nftables table that the daemon puts back after a firewall has deleted or changed it."""

import socket
from collections.abc import Iterable

from nefia.linux import nftables as nft
from nefia.linux.netlink import attributes_in

_HANDLE = 3


def in_table_name(interface: str) -> str:
    """Return an interface's name as it stands in the name of a table."""
    return nft.table_name(interface).removeprefix(nft.table_name(""))


def interfaces_with_table(prefix: str, hook: int, configured: Iterable[str] = ()) -> set[str]:
    """Return the interfaces that have such a table, even if they are gone. Raises OSError.

    The table's name is `prefix` and the interface, and it has a chain at `hook`.
    """
    links = (name for _, name in socket.if_nameindex())
    known = {in_table_name(each): each for each in (*links, *configured)}
    tables = (chain.table for chain in nft.base_chains(hook))
    names = {table.removeprefix(prefix) for table in tables if table.startswith(prefix)}
    return {known.get(name, name) for name in names}


class KeptTable(nft.Table):
    """A table that knows whether the kernel still has it as it was made. Methods raise OSError.

    It compares the handles of the table and its rules, which the kernel never reuses. So a copy
    from a saved ruleset does not pass for the table. The elements of sets are not compared.
    """

    _made: list[bytes] | None = None

    def make_from(self, *batches: bytes) -> None:
        """Commit these, of which the first replaces the table. Waits for others' commits."""
        self.forget()
        for each in batches:
            nft.commit(each)
        self.remember(sum(map(nft.count_rules, batches)))

    def remember(self, rules: int) -> None:
        """Take note of the table just after a commit that has left it with this many rules."""
        found = self._handles()
        # Another flush may have come at once, and its result must not be taken for the table.
        self._made = found if found[0] and len(found) == 1 + rules else None

    def forget(self) -> None:
        self._made = None

    def is_intact(self) -> bool:
        return self._made is not None and self._made == self._handles()

    def remove(self) -> None:
        self.forget()
        nft.delete_table(self)

    def _handles(self) -> list[bytes]:
        return [self.describe(), *(attributes_in(rule)[_HANDLE] for rule in self.rules())]
