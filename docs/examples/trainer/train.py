"""Trains a tiny BERT with Hugging Face's Trainer, and resumes from ./results.

The model soon overfits. The best one ends up in results/best.
"""

from pathlib import Path

import torch
from transformers import (
    BertConfig,
    BertForSequenceClassification,
    Trainer,
    TrainingArguments,
    set_seed,
)
from transformers.trainer_utils import get_last_checkpoint


def make_data(count: int) -> list[dict[str, torch.Tensor]]:
    """Return random texts with random labels."""
    texts, labels = torch.randint(100, (count, 8)), torch.randint(2, (count,))
    return [{"input_ids": texts[i], "labels": labels[i]} for i in range(count)]


def main() -> None:
    set_seed(0)
    config = BertConfig(
        vocab_size=100,
        hidden_size=32,
        intermediate_size=64,
        num_hidden_layers=1,
        num_attention_heads=2,
    )
    arguments = TrainingArguments(
        output_dir="results",
        num_train_epochs=20,
        learning_rate=3e-3,
        eval_strategy="epoch",
        logging_strategy="epoch",
        save_strategy="epoch",
        save_total_limit=2,
        load_best_model_at_end=True,
        report_to="tensorboard",
    )
    trainer = Trainer(
        model=BertForSequenceClassification(config),
        args=arguments,
        train_dataset=make_data(64),
        eval_dataset=make_data(64),
    )
    last = get_last_checkpoint("results") if Path("results").is_dir() else None
    trainer.train(resume_from_checkpoint=last)
    trainer.save_model("results/best")


if __name__ == "__main__":
    main()
