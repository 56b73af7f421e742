"""nefia.yaml: every key, where the file is found, and what is wrong with it (SPEC 1).

`schema` is the table of keys, with `services` and `reactor`, made of what `keys` has; `reader`
turns a file into values with their lines; `checks` compares them with each other and the machine;
`loader` finds the file and puts it together. This package is imported by every command, so it
imports ruamel.yaml only when a file is read.
"""

from nefia.config.loader import (
    find_config,
    load,
    place_of_config,
    require_config,
    resolve_state_dir,
    state_dir_for_client,
)
from nefia.config.schema.top_level import (
    EXTERNAL_KINDS,
    ClusterConfig,
    Config,
    PeerConfig,
    RaftConfig,
    ServiceConfig,
)

__all__ = [
    "EXTERNAL_KINDS",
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
    "state_dir_for_client",
]
