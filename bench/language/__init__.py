"""The parts of bench/language_model.py. Model, text and training loop are those of examples/gpt."""

import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
sys.path[:0] = [str(ROOT / "examples"), str(ROOT / "tools" / "hosts")]
