"""Fine-tunes DistilGPT2 on text.txt with LoRA, and resumes from ./checkpoints.

Start it with torchrun. The finished model ends up in ./model.
"""

import argparse
from pathlib import Path
from typing import Any

import torch
from peft import LoraConfig, get_peft_model
from transformers import (
    AutoModelForCausalLM,
    AutoTokenizer,
    Trainer,
    TrainerCallback,
    TrainerState,
    TrainingArguments,
    set_seed,
)
from transformers.trainer_utils import get_last_checkpoint

MODEL = "distilbert/distilgpt2"
SEQUENCE_TOKENS = 32


class ReportLoss(TrainerCallback):
    """Prints the loss in the form that Starling records, once on each node."""

    def on_log(
        self,
        args: TrainingArguments,
        state: TrainerState,
        control: object,
        logs: dict[str, float],
        **_: Any,
    ) -> None:
        if state.is_local_process_zero and "loss" in logs:
            print(f"starling-metrics: step={state.global_step} loss={logs['loss']:.3f}")


def split(tokens: list[int]) -> list[dict[str, list[int]]]:
    """Cut the text into sequences of equal length, and drop the remainder."""
    ends = range(SEQUENCE_TOKENS, len(tokens) + 1, SEQUENCE_TOKENS)
    sequences = [tokens[end - SEQUENCE_TOKENS : end] for end in ends]
    return [{"input_ids": sequence, "labels": sequence} for sequence in sequences]


def main() -> None:
    parser = argparse.ArgumentParser(description="Fine-tune a language model.")
    parser.add_argument("--steps", type=int, default=20)
    arguments = TrainingArguments(
        output_dir="checkpoints",
        max_steps=parser.parse_args().steps,
        per_device_train_batch_size=2,
        learning_rate=3e-3,
        # A constant rate lets a finished run go on with more steps.
        lr_scheduler_type="constant",
        logging_steps=5,
        save_steps=10,
        save_total_limit=2,
        use_cpu=not torch.cuda.is_available(),
        ddp_find_unused_parameters=False,
        disable_tqdm=True,
    )

    set_seed(0)
    tokenizer = AutoTokenizer.from_pretrained(MODEL)
    adapters = LoraConfig(task_type="CAUSAL_LM", target_modules="all-linear")
    model = get_peft_model(AutoModelForCausalLM.from_pretrained(MODEL), adapters)
    trainer = Trainer(
        model=model,
        args=arguments,
        train_dataset=split(tokenizer.encode(Path("text.txt").read_text("utf-8"))),
        callbacks=[ReportLoss()],
    )

    last = get_last_checkpoint("checkpoints") if Path("checkpoints").is_dir() else None
    rank = f"rank {arguments.process_index} of {arguments.world_size}"
    print(f"{rank} starts from {last or MODEL}")
    trainer.train(resume_from_checkpoint=last)

    if trainer.is_world_process_zero():
        model.merge_and_unload().save_pretrained("model")
        tokenizer.save_pretrained("model")


if __name__ == "__main__":
    main()
