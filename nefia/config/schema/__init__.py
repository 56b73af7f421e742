"""The keys of nefia.yaml and the frozen values that they become."""
