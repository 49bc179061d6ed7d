"""Online training with SGD on given samples, for TRL and for `fairlead.trl` alike.

`benchmarks/peers/.venv/bin/python -m tests.trl_layer.replay` records TRL's samples and updates in trl_updates.json.
"""

import json
import tempfile
from pathlib import Path

import torch
from datasets import Dataset
from tests.trl_layer.cases import COMMON, save_base
from torch.nn.utils import parameters_to_vector
from transformers import AutoModelForCausalLM

UPDATES = Path(__file__).with_name("trl_updates.json")
OPTIONS = COMMON | {"optim": "sgd", "max_grad_norm": 1e6, "lr_scheduler_type": "constant", "learning_rate": 0.02}
OPTIONS |= {"max_steps": 2, "per_device_train_batch_size": 8, "num_generations": 4, "max_completion_length": 6}
OPTIONS |= {"shuffle_dataset": False}
SETUPS = {
    "GRPO": {},
    "GRPO with a KL penalty": {"beta": 2.0, "temperature": 0.7},
    "GRPO with tiny rewards": {"reward_weights": [1e-4]},
    "GRPO with the original loss": {"loss_type": "grpo", "scale_rewards": "batch"},
    "GRPO as Dr. GRPO": {"loss_type": "dr_grpo", "scale_rewards": "none"},
    "GRPO with two iterations": {"num_iterations": 2, "epsilon": 0.02, "epsilon_high": 0.04},
    "GRPO as GSPO": {"importance_sampling_level": "sequence", "loss_type": "grpo", "num_iterations": 2},
    "GRPO as CISPO": {"loss_type": "cispo", "epsilon_high": 1.02, "num_iterations": 2},
    "GRPO as GDPO": {"multi_objective_aggregation": "normalize_then_sum", "reward_weights": [1.0, 0.5]},
    "GRPO with accumulation": {"per_device_train_batch_size": 4, "gradient_accumulation_steps": 2},
    "RLOO": {},
    "RLOO with a strong KL penalty": {"beta": 2.0},
    "RLOO with normalised advantages": {"normalize_advantages": True},
    "RLOO with clipped rewards": {"reward_clip_range": [0.2, 0.6]},
}


def load_policy(base):
    """About a quarter of this model's tokens end the response, so that the samples differ in length."""
    model = AutoModelForCausalLM.from_pretrained(base)
    model.model.embed_tokens.weight.data[:, 0] = 0.1
    model.lm_head.weight.data[model.config.eos_token_id, 0] = 1.1
    return model


def measure_update(library, name, base, out):
    """Train, and return eight random projections of the update, and the samples of each prompt."""
    samples = {}

    def score(prompts, completion_ids, **_):
        for prompt, ids in zip(prompts, completion_ids, strict=True):
            samples.setdefault(prompt, []).append(list(ids))
        return [sum(ids) % 7 / 7 for ids in completion_ids]

    def count_tokens(completion_ids, **_):
        return [10.0 * len(ids) for ids in completion_ids]

    rewards = [score, count_tokens][: len(SETUPS[name].get("reward_weights", [1.0]))]
    kind = name.split()[0]
    model = load_policy(base)
    start = parameters_to_vector(model.parameters()).detach()
    args = getattr(library, f"{kind}Config")(str(out), **OPTIONS | SETUPS[name])
    prompts = Dataset.from_dict({"prompt": [f"Count {9**n}:" for n in range(4)]})
    trainer = getattr(library, f"{kind}Trainer")(model, rewards, args, prompts)
    if getattr(trainer, "ref_model", None) is not None:  # TRL has loaded it from the folder.
        trainer.ref_model.load_state_dict(model.state_dict())
    trainer.train()
    directions = torch.randn(8, len(start), generator=torch.Generator().manual_seed(0))
    return (directions @ (parameters_to_vector(model.parameters()) - start)).tolist(), samples


if __name__ == "__main__":
    import trl

    recorded = {"version": trl.__version__}
    with tempfile.TemporaryDirectory() as folder:
        base = save_base(Path(folder, "base"))
        for name in SETUPS:
            update, samples = measure_update(trl, name, base, Path(folder, name))
            recorded[name] = {"update": [round(value, 7) for value in update], "samples": samples}
    lines = (f"{json.dumps(name)}: {json.dumps(value)}" for name, value in recorded.items())
    UPDATES.write_text("{\n" + ",\n".join(lines) + "\n}\n")
