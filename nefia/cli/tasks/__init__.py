"""The parts of `nefia queue` that run tasks, and that wait for them."""
