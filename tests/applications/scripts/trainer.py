"""transformers' Trainer trains, saves and evaluates a small Llama; with --compile under torch.compile."""

import sys

import task
import torch
from transformers import LlamaConfig, LlamaForCausalLM, Trainer, TrainingArguments

compiled = "--compile" in sys.argv
torch.manual_seed(0)
shape = {"hidden_size": 32, "intermediate_size": 64, "num_hidden_layers": 1, "num_attention_heads": 2}
model = LlamaForCausalLM(LlamaConfig(vocab_size=64, use_cache=False, **shape))
texts = [{"input_ids": tokens, "labels": tokens} for tokens in torch.randint(64, (64, 16))]
arguments = TrainingArguments(
    "checkpoints",
    use_cpu=True,
    ddp_backend="gloo",
    torch_compile=compiled,
    max_steps=4,
    learning_rate=0.01,
    per_device_train_batch_size=4,
    gradient_accumulation_steps=2,
    logging_steps=1,
    report_to="none",
)
trainer = Trainer(model, arguments, train_dataset=texts)
loss = trainer.train().training_loss
logits = trainer.predict(texts[:13]).predictions
assert not compiled or torch._dynamo.utils.counters["stats"]["unique_graphs"], "nothing was compiled"
task.save(loss=loss, logits=logits, parameters=task.flat(model.parameters()))
torch.distributed.destroy_process_group()
