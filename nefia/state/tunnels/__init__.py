"""The replicated peers of tunnels: `peers` is the state, and `validation` checks its values."""
