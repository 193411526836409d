"""Local steps for an unchanged DDP script: `pycoll run --sync-every` and PYCOLL_SYNC_EVERY."""
