"""A federation between real parties: a server on one port, and clients that connect to it.

See docs/systems/federated-deployment.md.

A deployment has no communicator, because a communicator's ranks trust each other's pickles and exit together. Rounds
reach the clients through a Link instead: in a simulation it connects the ranks, and here it is a Gateway with a thread
per client. Updates are summed in the clients' order, and those that come early wait in memory or in files. So the sum
is bitwise identical to the simulation's, and yet no slow client delays another's upload.

Only `deployment` may be imported without the package `cryptography`.
"""
