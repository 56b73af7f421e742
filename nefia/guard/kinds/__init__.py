"""How each kind of service is started, stopped and fenced."""
