"""Fine-tunes distilbert/distilgpt2 with LoRA on the private text of four parties. Only the adapters travel.

    pycoll run -n 2 examples/federated_lora.py
    pycoll run -n 2 examples/federated_lora.py a.txt b.txt c.txt d.txt --noise 1

    pycoll federate serve --port 7841 --parties a,b,c,d --identity server --state state examples/federated_lora.py
    pycoll federate join --server HOST:7841 --identity a --state a.state examples/federated_lora.py a.txt

Needs transformers and peft, and dp-accounting for --noise. The model comes from the Hugging Face hub (350 MB), or from
the folder that --model names. Without files, each party has one of Python's help topics. The defaults suit a CPU; for
real work, raise --sequences, --context and --rounds. docs/performance/overheads.md has results.
"""

import argparse
from pathlib import Path
from pydoc_data.topics import topics

import torch
from peft import LoraConfig, PeftModel, get_peft_model
from transformers import AutoModelForCausalLM, AutoTokenizer, PreTrainedTokenizerBase

from pycoll import federated

TOPICS = ["compound", "debugger", "specialnames", "string-methods"]
DELTA = 1e-5


def parse(words: list[str] | None = None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(description="Federated fine-tuning of a language model with LoRA.")
    parser.add_argument("texts", nargs="*", type=Path, help="a text file for each party that this process hosts")
    parser.add_argument("--model", default="distilbert/distilgpt2", help="a name on the hub, or a folder")
    parser.add_argument("--dtype", default="float32", choices=["float32", "bfloat16", "float16"], help="of the base")
    parser.add_argument("--rounds", type=int, default=4)
    parser.add_argument("--sequences", type=int, default=16, help="the most that a party trains on")
    parser.add_argument("--held-out", type=int, default=16, help="sequences of each party that measure the loss")
    parser.add_argument("--context", type=int, default=32, help="tokens in a sequence")
    parser.add_argument("--batch", type=int, default=4)
    parser.add_argument("--lr", type=float, default=3e-3)
    parser.add_argument("--noise", type=float, help="noise multiplier; enables privacy and secure aggregation")
    parser.add_argument("--clip", type=float, default=0.1, help="with --noise, the largest norm of an update")
    parser.add_argument("--output", type=Path, default=Path("out/federated_lora"), help="folder for the adapters")
    return parser.parse_args(words)


def load_model(options: argparse.Namespace) -> PeftModel:
    base = AutoModelForCausalLM.from_pretrained(options.model, dtype=options.dtype)
    torch.manual_seed(0)
    lora = LoraConfig(r=8, lora_alpha=16, task_type="CAUSAL_LM", fan_in_fan_out=base.config.model_type == "gpt2")
    return get_peft_model(base, lora).to("cuda" if torch.cuda.is_available() else "cpu")


def split(text: str, tokenizer: PreTrainedTokenizerBase, options: argparse.Namespace) -> list[dict[str, torch.Tensor]]:
    """One party's training and held-out sequences."""
    tokens = tokenizer(" ".join(text.split()), return_tensors="pt", verbose=False)["input_ids"][0]
    count = len(tokens) // options.context
    if count <= options.held_out:
        raise SystemExit(f"a text makes {count} sequences, wanted more than the {options.held_out} held out")
    order = torch.randperm(count, generator=torch.Generator().manual_seed(0))
    rows = tokens[: count * options.context].view(count, -1)[order]
    parts = rows[options.held_out :][: options.sequences], rows[: options.held_out]
    return [{"input_ids": part, "labels": part} for part in parts]


def make_clients(model: PeftModel, options: argparse.Namespace) -> federated.TorchClients:
    tokenizer = AutoTokenizer.from_pretrained(options.model)
    texts = [path.read_text(encoding="utf-8-sig") for path in options.texts] or [topics[name] for name in TOPICS]
    train, test = zip(*(split(text, tokenizer, options) for text in texts), strict=True)
    # The loss is None because the model computes its own from the labels.
    return federated.TorchClients(
        model, None, train, test=test, lr=options.lr, batch=options.batch, optimizer=torch.optim.AdamW
    )


def show(report: federated.Report) -> None:
    loss = f", held-out loss {report.metrics['loss']:.4f}" if report.metrics else ""
    print(f"round {report.round}: {len(report.reported)} updates, {report.received:,} bytes received{loss}", flush=True)


def main() -> PeftModel:
    options = parse()
    model = load_model(options)
    clients = make_clients(model, options)
    if options.noise is None:
        method = federated.Method(evaluate_every=options.rounds)
    else:  # Metrics get no noise, so a private run reports none.
        method = federated.Method(privacy=federated.Central(options.clip, options.noise), secure=federated.Secure())
    federation = federated.Federation(clients, method)
    federation.run(options.rounds, show)
    clients.assign(federation.parameters)
    if federation.is_server and method.privacy:
        print(f"epsilon {federation.epsilon(DELTA):.2f} at delta {DELTA:g}")
    if federation.is_server or len(clients) == 1:  # A deployed party keeps the result too.
        model.save_pretrained(options.output)
        nbytes = sum(each.nbytes for each in model.parameters() if each.requires_grad)
        print(f"saved adapters of {nbytes:,} bytes in {options.output}")
    return model


if __name__ == "__main__":
    main()
