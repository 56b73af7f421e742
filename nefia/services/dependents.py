"""Says which services restart with which. It does no I/O.

Suppose that `litestream` restores a database at its start, and that `shop` comes later in the list
and declares the same directory. If `shop` ran on through that start, its open connection would
write to a file that has been replaced. So `shop` is a *dependent* of `litestream`, which is its
*provider*. A dependent runs only while its providers run: it stops before them, and starts after
them.

There are three exceptions:

* A service with `requires` has only those providers that it names there.
* A worker is nobody's provider. It pauses before each switchover, and by default its failures move
  no services, so its dependents might wait for good.
* A provider that an operator has stopped holds up nobody, as in the order of starts.
"""

from collections.abc import Sequence

from nefia.config.schema.service_base import ServiceBase
from nefia.config.sharing import Sharing
from nefia.services import phases
from nefia.services.phases import Phase
from nefia.services.supervised import Supervised


def providers_by_name(listed: Sequence[Supervised]) -> dict[str, list[str]]:
    """Return the names of each dependent's providers."""
    configs = [
        config
        for each in listed
        if isinstance(config := each.service.config, ServiceBase) and config.declared.places
    ]
    workers = {each.name for each in listed if each.is_worker}
    sharing = Sharing(configs, counts_files=False)
    found: dict[str, list[str]] = {}
    for position, config in enumerate(configs):
        for earlier in configs[:position]:
            if earlier.name in workers:
                continue
            if config.requires is not None and earlier.name not in config.requires:
                continue
            if sharing.exists_between(config.name, earlier.name):
                found.setdefault(config.name, []).append(earlier.name)
    return found


def holds_up_dependents(provider: Supervised) -> bool:
    if provider.phase is Phase.RUNNING:
        return False
    if provider.phase is Phase.HELD_FOR_JOBS:
        return False  # A reload has added it, and the old services serve until the jobs have ended.
    return provider.is_wanted or provider.phase in phases.STARTED
