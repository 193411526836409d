"""Identities, TLS, roles, the audit log, and encryption of files. See docs/security.md.

`cryptography` is imported only by jobs that are secure or have a key for files.
"""
