"""Small models with the shapes of real ones, whose gradients do not come in the reverse order of their parameters."""

from collections.abc import Callable
from typing import Any

import torch
from torch import nn

WIDTH, LAYERS, HEADS, WORDS, SEQUENCE = 256, 4, 4, 5000, 128


class GPT2(nn.Module):
    """4.5 M parameters. As in the original, three tenths are the table, which the first and the last layer share."""

    has_unused = False

    def __init__(self) -> None:
        from transformers import GPT2Config, GPT2LMHeadModel

        super().__init__()
        settings = {"resid_pdrop": 0, "embd_pdrop": 0, "attn_pdrop": 0, "bos_token_id": 0, "eos_token_id": 0}
        sizes = {"vocab_size": WORDS, "n_positions": SEQUENCE, "n_embd": WIDTH, "n_layer": LAYERS, "n_head": HEADS}
        self.model = GPT2LMHeadModel(GPT2Config(**sizes, **settings, use_cache=False))

    def forward(self, tokens: torch.Tensor) -> torch.Tensor:
        return nn.functional.cross_entropy(self.model(tokens).logits.flatten(0, 1), tokens.roll(-1, 1).flatten())


class Classifier(nn.Module):
    """A BERT of 4.5 M parameters. Its head takes the mean over the tokens, so the pooler gets no gradient."""

    has_unused = True

    def __init__(self) -> None:
        from transformers import BertConfig, BertModel

        super().__init__()
        settings = {"hidden_dropout_prob": 0, "attention_probs_dropout_prob": 0, "max_position_embeddings": SEQUENCE}
        sizes = {"hidden_size": WIDTH, "intermediate_size": 4 * WIDTH, "num_attention_heads": HEADS}
        self.bert = BertModel(BertConfig(vocab_size=WORDS, num_hidden_layers=LAYERS, **sizes, **settings))
        self.head = nn.Linear(WIDTH, 2)

    def forward(self, tokens: torch.Tensor) -> torch.Tensor:
        return nn.functional.cross_entropy(self.head(self.bert(tokens).last_hidden_state.mean(1)), tokens[:, 0] % 2)


#: Each returns the loss of a batch of tokens.
SHAPES: dict[str, Callable[[], Any]] = {"gpt2": GPT2, "classifier": Classifier}


def adamw(model: nn.Module) -> torch.optim.Optimizer:
    """With the usual two groups: matrices decay, and vectors do not."""
    matrices, vectors = ([p for p in model.parameters() if (p.dim() > 1) == decays] for decays in (True, False))
    return torch.optim.AdamW([{"params": matrices}, {"params": vectors, "weight_decay": 0}], 1e-4, fused=True)
