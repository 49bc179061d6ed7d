"""With `train.interventions=[]`, a generic recipe takes exactly the steps of its algorithm and nothing else."""

import pytest
import torch
from safetensors.torch import load_file
from tests.end_to_end.rows import DEMONSTRATIONS, ONLINE, PAIRS, ROWS, SCRATCH, build_run_settings

import fairlead
from fairlead.algorithms import find
from fairlead.run.loading.build import PythonInputs, assemble
from fairlead.run.settings.resolve import resolve
from fairlead.training import loop
from fairlead.training.optim import Optimizer

COMMON = {"model.adapter": None, "train.num_samples": 0, "data.max_prompt_length": None}


@pytest.fixture(scope="module")
def models(tmp_path_factory):
    folder = tmp_path_factory.mktemp("models")
    settings = build_run_settings("sft", folder, **{"model.scratch": SCRATCH, "train.steps": 1})
    start = fairlead.train({"algorithm": "sft"}, settings, data=DEMONSTRATIONS).path
    reward = fairlead.train("reward", build_run_settings("reward", folder, **COMMON), model=start, data=PAIRS).path
    return str(start), str(reward)


def train_by_hand(stored_recipe, rows, folder):
    """Run the algorithm's own source and passes through the bare loop."""
    recipe = resolve(stored_recipe).recipe
    algorithm = find(recipe.algorithm)
    stage, _ = assemble(recipe, algorithm, PythonInputs(data=rows), folder)
    source = algorithm.source(stage)
    optimizer = Optimizer(recipe.optim, stage.models.trainable, source.num_steps)
    passes = algorithm.passes(recipe.settings)
    loop.run(stage.models, passes, source, optimizer, [], stage.position.clock, seed=recipe.seed, measure=lambda _: {})
    return stage.models.state()


def read_last_weights(run):
    return load_file(max((run.path / "checkpoints").iterdir()) / "model.safetensors")


@pytest.mark.sample("dpo", "ppo")
@pytest.mark.parametrize("algorithm", ["dpo", "simpo", "kto", "bco", *ONLINE])
def test_an_empty_list_gives_the_weights_of_the_bare_algorithm(models, tmp_path, algorithm):
    start, reward = models
    settings = build_run_settings(algorithm, tmp_path, **COMMON) | {"optim.learning_rate": "auto"}
    settings |= {f"{algorithm}.reward": reward} if algorithm in ONLINE else {}

    def train(**more):
        return fairlead.train(algorithm.replace("_", "-"), settings | more, model=start, data=ROWS[algorithm])

    published = train(**{"train.interventions": []})
    default = train(**{"run.name": "default"})
    expected = train_by_hand(published.path / "recipe.yaml", ROWS[algorithm], tmp_path / "by-hand")

    assert all(torch.equal(weight, expected[name]) for name, weight in read_last_weights(published).items())
    assert not all(torch.equal(weight, expected[name]) for name, weight in read_last_weights(default).items())
    assert not (published.path / "interventions.jsonl").exists()
