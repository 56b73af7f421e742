"""Who is a peer, and with which settings."""
