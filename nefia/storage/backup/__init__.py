"""The file of `nefia backup`: a tar `archive`, with age's `encryption` around it."""
