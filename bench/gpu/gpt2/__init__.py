"""GPT-2 small on emulated hosts that share a GPU. main.py describes the measurements."""
