"""What the benchmarks of federated learning share, and their peer Flower."""
