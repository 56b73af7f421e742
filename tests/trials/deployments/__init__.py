"""Scripts deploy good and bad versions with `nefia config push --file`."""
