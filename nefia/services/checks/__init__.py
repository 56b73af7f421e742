"""Health checks of the services, and the eligibility of this node to lead.

* `health` judges running services, and `eligibility` whether this node could run them.
* `client` has the `helper` process run check commands; `network` has the TCP and HTTP checks.
"""
