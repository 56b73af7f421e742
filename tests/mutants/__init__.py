"""Plants typical mistakes of Raft implementations, and checks that the tests notice each."""
