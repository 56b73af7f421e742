"""The hub's actions. `hub.feature.owners` lists the objects that perform them."""
