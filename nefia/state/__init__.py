"""The replicated state machine. It is pure and deterministic: the same log gives the same state.

* `machine` applies log entries and answers reads. Start there.
* `commands` are the changes that entries carry; `records` are the values that the state holds.
* `queue`, `sessions`, `kv`, `tunnels` and `cluster` are the parts of the state. `application` hosts
  the state machine of a program that embeds nefia.
* `deduplication` remembers request ids, and `watch_events` describes changes to watchers.
* `memory_limit` enforces `state_limit`, with the sizes in `footprint`. `limits` has the fixed
  bounds, and `validation` checks single values against them.
* `restore` replaces the state with a backup, and `consistency` checks state that comes from
  outside.
* `tables` stores records and computes the digest, and `codec` encodes values as bytes.
* `levels` lets released records and commands gain fields.
"""
