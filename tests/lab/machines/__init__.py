"""The kinds of machine on which a site can run. `base.Machine` is what they have in common."""
