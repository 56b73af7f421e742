"""The parts of `nefia session exec`."""
