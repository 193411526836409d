"""A federation between real parties: a server on one port, and clients that connect to it.

See docs/systems/federated-deployment.md.

A deployment has no communicator, because ranks trust each other's pickles and exit together. Rounds use a Link instead:
the ranks in a simulation, or a Gateway with a thread per client. Updates that come early wait in memory or in files.
So the sum keeps the clients' order, and is bitwise identical to the simulation's, but no slow client delays an upload.

Only `deployment` may be imported without the package `cryptography`.
"""
