"""GPT-2 with its tied embedding and its initialization (Radford et al., 2019), without dropout."""

import math

import torch
from torch import nn

HEAD_WIDTH = 64


class Block(nn.Module):
    def __init__(self, width: int) -> None:
        super().__init__()
        self.norm1, self.qkv, self.out = nn.LayerNorm(width), nn.Linear(width, 3 * width), nn.Linear(width, width)
        self.norm2, self.up, self.down = nn.LayerNorm(width), nn.Linear(width, 4 * width), nn.Linear(4 * width, width)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        q, k, v = self.qkv(self.norm1(x)).unflatten(-1, (3, -1, HEAD_WIDTH)).permute(2, 0, 3, 1, 4)
        x = x + self.out(nn.functional.scaled_dot_product_attention(q, k, v, is_causal=True).transpose(1, 2).flatten(2))
        return x + self.down(nn.functional.gelu(self.up(self.norm2(x))))


class Gpt(nn.Module):
    def __init__(self, layers: int, width: int, length: int, vocabulary: int) -> None:
        super().__init__()
        self.tokens, self.positions = nn.Embedding(vocabulary, width), nn.Embedding(length, width)
        self.blocks, self.norm = nn.Sequential(*(Block(width) for _ in range(layers))), nn.LayerNorm(width)
        for name, parameter in self.named_parameters():
            if parameter.ndim == 2:
                is_projection = name.endswith(("out.weight", "down.weight"))
                nn.init.normal_(parameter, std=0.02 / math.sqrt(2 * layers if is_projection else 1))
            elif name.endswith("bias"):
                nn.init.zeros_(parameter)

    def forward(self, rows: torch.Tensor) -> torch.Tensor:
        """The loss of predicting each next token of rows[batch, length + 1]. A GPU computes in bfloat16."""
        with torch.autocast(rows.device.type, torch.bfloat16, enabled=rows.is_cuda):
            x = self.norm(self.blocks(self.tokens(rows[:, :-1]) + self.positions.weight))
            return nn.functional.cross_entropy((x @ self.tokens.weight.T).flatten(0, 1), rows[:, 1:].flatten())
