"""Federated learning: simulated over the ranks of a communicator, or deployed between a server and real parties.

    clients = federated.TorchClients(model, cross_entropy, data)
    federation = federated.Federation(clients, federated.Method(optimizer=federated.FedAvgM(lr=0.5)))
    federation.run(rounds=50)

docs/systems/federated.md has the methods and the threat model; docs/systems/federated-deployment.md, the server and its
parties.
"""

from . import partition
from .aggregate import Aggregate, Krum, Mean, Median, TooFewUpdates, TrimmedMean
from .clients import Clients, TorchClients
from .deployed.deployment import Party, Server
from .federation import Federation
from .fusion import Distill, Fisher
from .keras_clients import KerasClients
from .method import Method, Secure
from .optimizer import FedAdam, FedAvg, FedAvgM
from .privacy import Central, Local, Privacy
from .rounds import Report
from .sampling import Everyone, Poisson, RandomDropout, Sample, Uniform

__all__ = [
    "Aggregate",
    "Central",
    "Clients",
    "Distill",
    "Everyone",
    "FedAdam",
    "FedAvg",
    "FedAvgM",
    "Federation",
    "Fisher",
    "KerasClients",
    "Krum",
    "Local",
    "Mean",
    "Median",
    "Method",
    "Party",
    "Poisson",
    "Privacy",
    "RandomDropout",
    "Report",
    "Sample",
    "Secure",
    "Server",
    "TooFewUpdates",
    "TorchClients",
    "TrimmedMean",
    "Uniform",
    "partition",
]
