"""Other systems, started and loaded in the same way as nefia, for comparison."""
