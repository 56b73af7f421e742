"""nefia.yaml: its keys, its location, and its validation.

* `schema` defines every key, and the frozen classes that hold the values.
* `parsing` reads and writes the file, and the token and certificate files that it names.
* `validation` checks that the settings agree with each other and with the machine.
* `tunnel` handles wg-quick files.
* `loader` runs these steps, while `report` collects the errors.
* `diff` compares two configurations.

The guard imports this package, so `parsing` and `validation` are imported only when
a file is read.
"""

from nefia.base.places import find_config, place_of_config, require_config, resolve_state_dir
from nefia.config.loader import load
from nefia.config.schema.top_level import (
    ClusterConfig,
    Config,
    PeerConfig,
    RaftConfig,
    ServiceConfig,
)

__all__ = [
    "ClusterConfig",
    "Config",
    "PeerConfig",
    "RaftConfig",
    "ServiceConfig",
    "find_config",
    "load",
    "place_of_config",
    "require_config",
    "resolve_state_dir",
]
