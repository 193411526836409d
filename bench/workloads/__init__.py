"""The time and memory of whole steps of training and inference."""
