"""Compressed averages whose payloads travel by a process group of another backend, such as NCCL."""
