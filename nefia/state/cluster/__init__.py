"""The cluster's own replicated state: time, history, placement and the service lease."""
