"""Reads this process's environment: its settings, its launcher and job, and where MPI and NCCL are."""
