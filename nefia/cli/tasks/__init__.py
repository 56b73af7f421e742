"""The commands of `nefia queue`, with the parts that run tasks and that wait for them."""
