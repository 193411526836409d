"""Public pretrained models with batches of text, for benchmarks that need real gradients and weights."""

from pydoc_data.topics import topics
from typing import Any

import torch

MODELS = {"distilgpt2": "distilbert/distilgpt2", "minilm": "sentence-transformers/all-MiniLM-L6-v2"}
SEQUENCES, TOKENS, BATCHES = 4, 128, 16


def load(name: str) -> tuple[Any, torch.Tensor]:
    """The model in float32, and batches of 512 tokens from Python's documentation. MiniLM gets a classifier."""
    import transformers

    transformers.logging.set_verbosity_error()
    torch.manual_seed(0)
    kind = transformers.AutoModelForCausalLM if "gpt" in name else transformers.AutoModelForSequenceClassification
    text = " ".join(" ".join(topics.values()).split())[:60000]
    tokens = transformers.AutoTokenizer.from_pretrained(MODELS[name])(text).input_ids
    batches = torch.tensor(tokens[: BATCHES * SEQUENCES * TOKENS]).view(BATCHES, SEQUENCES, TOKENS)
    return kind.from_pretrained(MODELS[name]).float(), batches


def backward(model: Any, batch: torch.Tensor, autocast: bool = False) -> None:
    """Replaces the model's gradients with those of the batch. The model may be wrapped in DDP."""
    model.zero_grad()
    labels = batch if getattr(model, "module", model).can_generate() else torch.arange(len(batch)) % 2
    with torch.autocast("cpu", torch.bfloat16, enabled=autocast):
        loss = model(batch, labels=labels).loss
    loss.backward()
