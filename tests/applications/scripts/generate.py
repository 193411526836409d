"""transformers shards the pretrained model that the argument names by tensor parallelism, and answers a question."""

import sys

import task
import torch
from transformers import AutoModelForCausalLM, AutoTokenizer
from transformers.distributed import DistributedConfig

sharding = DistributedConfig(tp_plan="auto")
model = AutoModelForCausalLM.from_pretrained(sys.argv[1], dtype=torch.float32, distributed_config=sharding)
tokenizer = AutoTokenizer.from_pretrained(sys.argv[1])
chat = [{"role": "user", "content": "What is the capital of France?"}]
prompt = tokenizer.apply_chat_template(chat, add_generation_prompt=True, return_tensors="pt")
output = model.generate(**prompt, max_new_tokens=12, do_sample=False, output_logits=True, return_dict_in_generate=True)
answer = tokenizer.decode(output.sequences[0])
assert "Paris" in answer, answer
task.save(tokens=output.sequences, logits=task.flat(output.logits))
torch.distributed.destroy_process_group()
