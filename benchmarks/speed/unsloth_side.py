"""Runs TRL's side of SFT on a model that Unsloth has loaded, without 4 bits or checkpointing."""

from __future__ import annotations

import os
from typing import Any

os.environ["UNSLOTH_DISABLE_STATISTICS"] = "1"

from unsloth import FastLanguageModel  # isort: skip  # It must be imported before TRL, which it patches.

from benchmarks.speed import trl_side
from benchmarks.speed.protocol import end_round


class Run(trl_side.Run):
    def load_policy(self) -> Any:
        options = {"use_gradient_checkpointing": False}
        model, _ = FastLanguageModel.from_pretrained(
            self.job["model"], dtype=self.dtype, load_in_4bit=False, use_exact_model_name=True, **options
        )
        adapter = self.job["adapter"]
        return FastLanguageModel.get_peft_model(model, r=adapter["rank"], lora_alpha=adapter["alpha"], **options)

    def build_lora(self, **options: Any) -> None:
        """The model has its adapter already."""


if __name__ == "__main__":
    trl_side.train_offline(Run())
    end_round(is_last=True)
