"""The replicated peers of the WireGuard tunnels."""
