"""The remarks about services are in `api.services`, beside the details of each kind."""

import nefia.api.services  # noqa: F401 - `declared` finds them through this import
