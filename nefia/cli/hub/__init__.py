"""The hub's commands. They belong to the layer of `cli`, and the daemon never imports them."""
