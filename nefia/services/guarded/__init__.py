"""The services that the guard runs, as the daemon sees them.

* `external_service` represents each service that the guard runs.
* `promotions` records the promoted hooks in a `promotion_file`, until they are demoted.
* `hook_script` writes the script with which the guard creates a tunnel's link.
"""
