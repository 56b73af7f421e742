"""Decides when a service warns that the certificate which it serves will expire."""

import time

WARNING_SECONDS = 14 * 24 * 3600
WARNING_SHARE = 0.25
"""A short-lived certificate is renewed later, so the warning begins with this much of it left."""


def ends_soon(begin: float, end: float) -> bool:
    """`begin` and `end` are the Unix times between which the certificate is valid."""
    return end - time.time() <= min(WARNING_SECONDS, (end - begin) * WARNING_SHARE)
