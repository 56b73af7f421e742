"""Health checks of the services, and the eligibility of this node to lead."""
