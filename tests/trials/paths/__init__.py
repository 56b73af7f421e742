"""A hub, its clients and its office, for the trials that break or stress a client's path."""
