"""The kernel interfaces that the guard uses."""
