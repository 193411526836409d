"""The parts of optimizers that take local steps and then average models."""
