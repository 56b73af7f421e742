"""The former name of `own_ca`."""

from nefia.tls.own_ca import *  # noqa: F403
