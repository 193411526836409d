"""Fine-tunes distilbert/distilgpt2 with Hugging Face's Trainer, and one line of pycoll.

    pycoll run -n 2 examples/finetune_gpt2.py --codec int8
    pycoll run -n 2 examples/finetune_gpt2.py --optimizer DiLoCo --sync-every 10 --codec int4 --lora
    torchrun --nproc-per-node 2 examples/finetune_gpt2.py --text my/folder --save-every 20 --resume

Needs transformers and accelerate, and peft for --lora. The model comes from the Hugging Face hub (350 MB), or from the
folder that --model names. Without --text it learns Python's own help topics.
"""

import argparse
from pathlib import Path
from pydoc_data.topics import topics

import torch
from transformers import AutoModelForCausalLM, AutoTokenizer, Trainer, TrainingArguments, set_seed
from transformers.trainer_utils import get_last_checkpoint

import pycoll

LOCAL = ["SparseLoCo", "DiLoCo", "LocalSGD"]


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description="Fine-tunes a language model with Trainer, over pycoll.")
    parser.add_argument("--model", default="distilbert/distilgpt2", help="a name on the hub, or a folder")
    parser.add_argument("--text", type=Path, help="a folder; its .txt, .md and .rst files are read")
    kinds = ["DistributedOptimizer", "ShardedOptimizer", *LOCAL]
    parser.add_argument("--optimizer", choices=kinds, default=kinds[0])
    parser.add_argument("--codec", help="int8, for example")
    parser.add_argument("--sync-every", type=int, default=10, help="steps in a round of a local-step optimizer")
    parser.add_argument("--lora", action="store_true", help="trains adapters of rank 8 only")
    parser.add_argument("--steps", type=int, default=60)
    parser.add_argument("--batch", type=int, default=4, help="sequences a rank and step")
    parser.add_argument("--context", type=int, default=128, help="tokens in a sequence")
    parser.add_argument("--held-out", type=int, default=32, help="sequences that measure the loss")
    parser.add_argument("--output", type=Path, default=Path("out/finetune_gpt2"))
    parser.add_argument("--save-every", type=int, default=0, help="steps between checkpoints; 0: none")
    parser.add_argument("--resume", action="store_true", help="from the last checkpoint in --output, if it has one")
    return parser.parse_args()


def read(folder: Path | None) -> list[str]:
    if folder is None:
        return list(topics.values())
    files = sorted(path for path in folder.rglob("*") if path.suffix in (".txt", ".md", ".rst") and path.is_file())
    if not files:
        raise SystemExit(f"{folder} has no .txt, .md or .rst file")
    return [path.read_text(encoding="utf-8", errors="replace") for path in files]


def sequences(texts: list[str], tokenizer, context: int) -> list[dict[str, torch.Tensor]]:
    """All texts, one behind the other, cut into pieces of `context` tokens."""
    encoded = tokenizer(texts, verbose=False)["input_ids"]
    tokens = torch.tensor([token for text in encoded for token in (*text, tokenizer.eos_token_id)])
    return [{"input_ids": piece, "labels": piece} for piece in tokens.split(context) if len(piece) == context]


def main() -> None:
    options = parse()
    set_seed(0)
    tokenizer = AutoTokenizer.from_pretrained(options.model)
    tokenizer.pad_token = tokenizer.pad_token or tokenizer.eos_token  # Trainer asks for one, and GPT-2 has none.
    data = sequences(read(options.text), tokenizer, options.context)
    if len(data) <= options.held_out:
        raise SystemExit(f"the text makes {len(data)} sequences, wanted more than the {options.held_out} held out")
    model = AutoModelForCausalLM.from_pretrained(options.model)
    if options.lora:
        from peft import LoraConfig, get_peft_model

        model = get_peft_model(model, LoraConfig(r=8, task_type="CAUSAL_LM", fan_in_fan_out=True))
    arguments = TrainingArguments(
        output_dir=str(options.output),
        use_cpu=not torch.cuda.is_available(),
        max_steps=options.steps,
        learning_rate=1e-3 if options.lora else 5e-5,
        per_device_train_batch_size=options.batch,
        per_device_eval_batch_size=options.batch,
        prediction_loss_only=True,
        logging_steps=10,
        save_strategy="steps" if options.save_every else "no",
        save_steps=options.save_every or options.steps,
        save_total_limit=2,
    )
    train, held_out = data[: -options.held_out], data[-options.held_out :]
    trainer = Trainer(model, arguments, train_dataset=train, eval_dataset=held_out, processing_class=tokenizer)

    settings = {"codec": options.codec} if options.codec else {}
    if options.optimizer in LOCAL:
        settings["sync_every"] = options.sync_every
    pycoll.transformers.distribute(trainer, getattr(pycoll, options.optimizer), **settings)

    before = trainer.evaluate()["eval_loss"]
    resumes = options.resume and options.output.is_dir()
    trainer.train(resume_from_checkpoint=get_last_checkpoint(options.output) if resumes else None)
    after = trainer.evaluate()["eval_loss"]
    trainer.save_model()
    if trainer.is_world_process_zero():
        sent = trainer.optimizer.optimizer.stats()["wire_bytes"]
        print(f"{arguments.world_size} ranks: held-out loss {before:.4f} before, {after:.4f} after")
        print(f"rank 0 sent {sent / 1e6:.1f} MB; the model is in {options.output}")
    trainer.accelerator.end_training()


if __name__ == "__main__":
    main()
