"""The task queue and its indexes."""
