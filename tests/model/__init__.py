"""A model of tenures for the model checker Spin, and its runner (contributing/model.md)."""
