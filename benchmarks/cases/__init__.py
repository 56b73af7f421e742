"""The hubs and the cases of `benchmarks.interfaces`."""
