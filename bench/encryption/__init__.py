"""The cost of TLS, encrypted files and unauthenticated connections."""
