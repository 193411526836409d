"""A federation between real parties: a server on one port, and clients that dial it. See docs/federated-deployment.md.

Only `deployment` may be imported without the package `cryptography`.
"""
