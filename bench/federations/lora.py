"""One process of bench/run.py federated_lora: runs the example, and fails if the base model's bits have changed."""

import runpy
import sys
from pathlib import Path
from types import SimpleNamespace

import torch
from transformers import AutoModelForCausalLM

example = SimpleNamespace(**runpy.run_path(str(Path(__file__).parents[2] / "examples" / "federated_lora.py")))


def main() -> None:
    options, base = example.parse(), example.main().unload().cpu().state_dict()
    for name, wanted in AutoModelForCausalLM.from_pretrained(options.model, dtype=options.dtype).state_dict().items():
        if not torch.equal(base[name].flatten().view(torch.uint8), wanted.flatten().view(torch.uint8)):
            sys.exit(f"the base model's {name} has changed")


if __name__ == "__main__":
    main()
