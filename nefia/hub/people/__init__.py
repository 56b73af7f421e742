"""Finds and describes people. `state.tunnels.rule` decides who has access."""
