"""Every error class of nefia, including the rare ones that `nefia` does not export."""

from nefia.base.errors import *  # noqa: F403
