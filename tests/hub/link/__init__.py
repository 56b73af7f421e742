"""The tunnel's link, its routes and forwarding."""
