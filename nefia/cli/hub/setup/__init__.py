"""What `nefia setup` adds for a WireGuard hub: its options, questions, steps and summary."""
