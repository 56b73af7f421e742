"""Says when a service must stop because of the one with which it restarts. It does no I/O.

Suppose that `litestream` restores a database at its start, and that `shop` comes later in the list
and declares the same directory. If `shop` ran on through that start, its open connection would
write to a file that has been replaced. So `shop` is a *dependent* of `litestream`, which is its
*provider*. A dependent runs only while its providers run: it stops before them, and starts after
them.

`config.service_graph` names the providers. A worker is never one: it pauses before each switchover,
and by default its failures move no services, so its dependents might wait for good. A provider that
an operator has stopped holds up nobody, as in the order of starts.
"""

from nefia.services import phases
from nefia.services.phases import Phase
from nefia.services.supervised import Supervised


def holds_up_dependents(provider: Supervised) -> bool:
    if provider.phase is Phase.RUNNING:
        return False
    if provider.phase is Phase.HELD_FOR_JOBS:
        return False  # A reload has added it, and the old services serve until the jobs have ended.
    return provider.is_wanted or provider.phase in phases.STARTED
