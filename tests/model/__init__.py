"""A model of tenures for the model checker Spin, and its runner (docs/model.md)."""
