"""Who is a peer of a tunnel, by its file and by the replicated state."""
