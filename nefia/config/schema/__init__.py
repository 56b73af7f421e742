"""The keys of nefia.yaml and the frozen classes that hold their values.

`top_level` has the root and `cluster:`. `services`, `systemd` and `reactor` have the kinds of
services. `keys` has the value types and the means to declare a key.
"""
