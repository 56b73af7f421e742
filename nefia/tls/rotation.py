"""The former name of `reloader`."""

from nefia.tls.reloader import CredentialsReloader as Rotation

__all__ = ["Rotation"]
