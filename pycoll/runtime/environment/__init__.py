"""What this process was told: settings, its launcher and job, and where MPI and NCCL are."""
