"""Judges the forward chains of an operator's own ruleset, which nefia does not change.

If such an nftables chain drops the tunnel's packets, nefia can only warn, and print the command
that would admit them. The rules are judged by their text in `nft list chain`.
"""

import re
from shlex import quote

import trio

from nefia.base.execute import Execute
from nefia.hub.access import tables as access
from nefia.hub.connections.table import NAME as CONNECTIONS_TABLE
from nefia.hub.gateway import isolation_table
from nefia.hub.gateway.table import PREFIX
from nefia.linux import nftables as nft
from nefia.linux.nftables import Chain

FAMILIES = {1: "inet", 2: "ip", 10: "ip6"}
_COMMENT = re.compile(r' comment ".*"$')
_DROPS_ALL = re.compile(r'((counter|log|prefix ".*"|level \w+|flags \w+) )*(drop|reject\b.*)')
_MAY_ACCEPT = re.compile(r"\b(accept|jump|goto|vmap|queue|return|xt)\b")
_NEVER_NEW = re.compile(r"\bct status dnat |\bct state (?!.*(\bnew\b|[!&@]))")
_FROM_LINK = re.compile(r'\biif(?:name)? "([^"*]+)"')


async def of_others() -> list[Chain]:
    """List the forward chains of other programs. A large ruleset takes a while. Raises OSError."""
    found = await trio.to_thread.run_sync(nft.base_chains, nft.FORWARD, abandon_on_cancel=True)
    own = (PREFIX, isolation_table.PREFIX, access.PREFIX, CONNECTIONS_TABLE)
    return [each for each in found if not each.table.startswith(own)]


async def drops(chain: Chain, interface: str, run: Execute) -> bool:
    """Return True if it is certain that no connection from the tunnel passes. Raises OSError."""
    lines = await _listed(chain, run)
    for rule in (line for line in lines if not line.startswith(("type ", "table ", "chain "))):
        if _DROPS_ALL.fullmatch(rule):
            return True
        is_for_others = (link := _FROM_LINK.search(rule)) and link[1] != interface
        if _MAY_ACCEPT.search(rule) and not (is_for_others or _NEVER_NEW.search(rule)):
            return False
    return any("policy drop;" in line for line in lines)


async def drops_by_default(chain: Chain, run: Execute) -> bool:
    """Return True if the chain drops whatever it does not accept. Raises OSError."""
    lines = await _listed(chain, run)
    return any("policy drop;" in line or _DROPS_ALL.fullmatch(line) for line in lines)


async def _listed(chain: Chain, run: Execute) -> list[str]:
    listing = await run(("nft", "--stateless", "list", "chain", *_name(chain).split()), "")
    return [_COMMENT.sub("", line.strip()) for line in listing.splitlines()]


def described(chain: Chain) -> str:
    return f"the chain {_name(chain)}"


def command(chain: Chain, interface: str) -> str:
    rules = (f'iifname "{interface}"', f'oifname "{interface}" ct state established,related')
    return "nft " + quote("; ".join(f"insert rule {_name(chain)} {it} accept" for it in rules))


def _name(chain: Chain) -> str:
    return f"{FAMILIES[chain.family]} {chain.table} {chain.name}"
