"""Federated learning, beside Flower."""
