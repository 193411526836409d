"""Identities, TLS, roles, the audit log, and encryption of files. See docs/reference/security.md.

Each connection uses TLS if its peer has no address of this machine, so a job that grows beyond one machine encrypts
from then on. Jobs that are not secure use a pre-shared key, whose handshakes are cheaper than those with certificates.
The key file is not mixed with the job id, because a joining rank does not know that.

`cryptography` is imported only by jobs that are secure or have a key for files.
"""
