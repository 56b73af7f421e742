"""Keeps a tunnel's peers from opening connections while its hooks run.

A hook may add a key that was removed, and the daemon takes it out only when the hooks have ended.
Handshakes go on meanwhile, since a lost one costs 5 s, and so do replies to what a hook sends.

The rule is in the table of the tunnel's lease, so that it goes with that table if the daemon dies.
It therefore ends early if that table is replaced: by a firewall reload during the hooks, or after
them if one has changed the listen port.
"""

import struct
from contextlib import suppress

from nefia.hub.link import matches
from nefia.linux import nftables as nft
from nefia.linux.nftables import Table, table_name

_CHAIN = "starting"
_AFTER_TRACKING = -199
_STATE = struct.Struct("=I")
_ESTABLISHED_OR_RELATED = 0b110


def begin(interface: str) -> None:
    """Add the rule `iifname wg0 ct state ! established,related drop`.

    Raises OSError without nftables.
    """
    table = Table(table_name(interface))
    mask, zero = (_STATE.pack(each) for each in (_ESTABLISHED_OR_RELATED, 0))
    rule = (
        matches.comes_from(interface),
        matches.load_ct(matches.CT_STATE),
        nft.mask(mask),
        nft.equals(zero),
        nft.drop(),
    )
    chain = table.add_chain(_CHAIN, nft.PREROUTING, _AFTER_TRACKING)
    nft.commit(chain, table.add_rule(_CHAIN, *rule))


def end(interface: str) -> None:
    """Delete the rule, unless a firewall reload has done so. Raises OSError."""
    with suppress(FileNotFoundError):
        nft.commit(Table(table_name(interface)).delete_chain(_CHAIN))
