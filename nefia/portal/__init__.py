"""The portal: an unprivileged process that serves the web pages of `kind: portal`.

It keeps no state, and decides nothing about who may do what. It asks the daemon, through a socket
that serves only the actions of `nefia.api.hub.portal`.
"""
