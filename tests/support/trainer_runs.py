"""Trainers of a tiny GPT-2, and comparisons of what they have trained."""

import contextlib
import warnings

import peft
import torch
from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainingArguments, set_seed

import pycoll.transformers

# Each sequence counts upwards. On two ranks an epoch has four steps.
DATA = [dict.fromkeys(("input_ids", "labels"), (torch.arange(8) + first) % 64) for first in range(32)]
LR, EPSILON = 1e-2, 1e-4  # A smaller epsilon would let Adam magnify the rounding in gradients that should be zero.


def model(dropout=0.1):
    set_seed(0)
    drops = dict.fromkeys(("resid_pdrop", "embd_pdrop", "attn_pdrop"), dropout)
    shape = {"vocab_size": 64, "n_positions": 8, "n_embd": 32, "n_layer": 1, "n_head": 2}
    return GPT2LMHeadModel(GPT2Config(**shape, **drops, bos_token_id=0, eos_token_id=0, use_cache=False))


def adamw(net):
    return torch.optim.AdamW(net.parameters(), LR, eps=EPSILON, weight_decay=0.0)


def trainer(folder, ours, lora=False, dropout=0.1, given=None, **changes):
    """ours: what distribute() is given; None: it is not called. given: a model and its optimizer."""
    net, optimizer = given or (model(dropout), None)
    if lora:
        net = peft.get_peft_model(net, peft.LoraConfig(r=4, task_type="CAUSAL_LM", fan_in_fan_out=True))
    arguments = {
        **{"use_cpu": True, "max_steps": 5, "learning_rate": LR, "adam_epsilon": EPSILON, "max_grad_norm": 0.1},
        **{"per_device_train_batch_size": 2, "gradient_accumulation_steps": 2},
        **{"logging_steps": 1, "disable_tqdm": True, "save_strategy": "steps" if "save_steps" in changes else "no"},
    }
    arguments = TrainingArguments(str(folder), **arguments | changes)
    made = Trainer(net, arguments, train_dataset=DATA, eval_dataset=DATA[:4], optimizers=(optimizer, None))
    return made if ours is None else pycoll.transformers.distribute(made, **ours)


class Extrapolating(torch.optim.SGD):
    """Like a schedule-free optimizer, it moves the parameters by its state in eval(), and back in train()."""

    def eval(self):
        self._shift(1)

    def train(self):
        self._shift(0)

    def _shift(self, shift):
        (group,) = self.param_groups
        for parameter, state in self.state.items():
            parameter.data.add_(state["momentum_buffer"], alpha=group.get("shift", 0) - shift)
        group["shift"] = shift


def logged(made, what):
    return [entry[what] for entry in made.state.log_history if what in entry]


def assert_same(one, other):
    torch.testing.assert_close(one.model.state_dict(), other.model.state_dict(), rtol=0, atol=0)


def assert_same_on_all_ranks(comm, made):
    own = {name: tensor.clone() for name, tensor in made.model.state_dict().items()}
    torch.testing.assert_close(own, comm.broadcast_object(own, 0), rtol=0, atol=0)


@contextlib.contextmanager
def no_loss():
    """Makes an error of the warning that a part of a checkpoint was not loaded."""
    with warnings.catch_warnings():
        warnings.simplefilter("error", RuntimeWarning)
        yield
