"""Records in the history why the leadership has changed, and how long the services were down."""
