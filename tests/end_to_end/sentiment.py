"""Tiny models and reviews for the recipe imdb-sentiment-gpt2."""

import pyarrow
from pyarrow import parquet
from tests.rollout.rewards.classifiers import SENTIMENTS, save_distilbert
from tests.tiny import build_tiny_base, build_tiny_tokenizer


def write_reviews(folder, num_reviews=8):
    """Write reviews in the layout of the Hub's IMDB. Their first four words differ."""
    (folder / "plain_text").mkdir(parents=True, exist_ok=True)
    for split in ("train", "test"):
        rows = [{"text": f"The {split} film {i} was long.", "label": i % 2} for i in range(num_reviews)]
        parquet.write_table(pyarrow.Table.from_pylist(rows), folder / "plain_text" / f"{split}-00000-of-00001.parquet")
    return folder


def save_tiny_task(folder):
    """Save a tiny GPT-2 and classifier, and return the settings that shrink the recipe to them."""
    build_tiny_base("gpt2", num_layers=3).model.save_pretrained(folder / "gpt2")
    build_tiny_tokenizer().save_pretrained(folder / "gpt2")
    return [
        f"model.path={folder / 'gpt2'}",
        f"ppo.reward.path={save_distilbert(folder / 'classifier', id2label=SENTIMENTS)}",
        f"run.directory={folder / 'runs'}",
        *("train.steps=4", "train.batch_size=8", "ppo.rollout_size=8", "ppo.max_new_tokens=4"),
    ]
