"""However a folder that peft saved is opened, the model has peft's outputs, or the folder is refused by name."""

import json
import random
import warnings

import peft
import pytest
import torch
from safetensors.torch import load_file, save_file
from transformers import AutoModelForCausalLM

import fairlead
from fairlead.config import ModelSection
from fairlead.errors import ModelError
from fairlead.rollout.policy import load_policy
from tests.census.check import CPU, train
from tests.census.models import save_checkpoint

IDS = torch.arange(5, 45)[None]
STILL = {"optim.learning_rate": 1e-12, "train.steps": 1, "train.interventions": []}
TARGETS = (["q_proj", "v_proj"], "all-linear", ["up_proj", "lm_head"], ["o_proj", "embed_tokens"])
SAVED_MODULES = (["lm_head"], ["embed_tokens"], ["embed_tokens", "lm_head"], ["norm"])
OPTIONS = (
    *[{}] * 4,
    {"use_rslora": True},
    {"use_dora": True},
    {"init_lora_weights": "pissa"},
    {"init_lora_weights": "olora"},
    {"rank_pattern": {"layers.0.*_proj": 2}},
)


@pytest.fixture(scope="module")
def bases(tmp_path_factory):
    folder = tmp_path_factory.mktemp("bases")
    options = {"num_hidden_layers": 1, "initializer_range": 0.1}
    return {
        tied: save_checkpoint("llama", folder / str(tied), tie_word_embeddings=tied, **options)
        for tied in (False, True)
    }


@pytest.fixture(autouse=True)
def ignore_pefts_advice():
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", module="peft")
        yield


def draw_settings(seed):
    generator = random.Random(seed)
    settings = {"target_modules": generator.choice(TARGETS)}
    adapts_embeddings = not {"lm_head", "embed_tokens"}.isdisjoint(settings["target_modules"])
    if not adapts_embeddings and generator.random() < 0.7:
        settings |= {
            "modules_to_save": generator.choice(SAVED_MODULES),
            "ensure_weight_tying": generator.random() < 0.3,
        }
    return settings | ({} if adapts_embeddings else generator.choice(OPTIONS))


def save_trained(base, folder, *, spread=0.05, **settings):
    torch.manual_seed(0)
    config = peft.LoraConfig(r=4, task_type="CAUSAL_LM", **{"target_modules": ["q_proj"]} | settings)
    model = peft.get_peft_model(AutoModelForCausalLM.from_pretrained(base), config)
    for weight in model.parameters():
        if weight.requires_grad:
            weight.data = weight.data + spread * torch.randn_like(weight)
    model.save_pretrained(folder)
    return folder


def load_with_peft(folder):
    if not (folder / "adapter_config.json").is_file():
        return AutoModelForCausalLM.from_pretrained(folder)
    base = json.loads((folder / "adapter_config.json").read_bytes())["base_model_name_or_path"]
    return peft.PeftModel.from_pretrained(AutoModelForCausalLM.from_pretrained(base), folder)


def load_in_16_bits(folder, _):
    section = ModelSection(path=str(folder), dtype="bfloat16")
    models = load_policy(str(folder), device=CPU, section=section, shares_weights=False).models
    models.restore_attention()
    return models.network


def load_merged(folder, work):
    fairlead.merge(folder, out=work / "merged")
    return load_with_peft(work / "merged")


WAYS = {
    "load": lambda folder, _: fairlead.load(folder).model,
    "16 bits": load_in_16_bits,
    "merge": load_merged,
    "continue": lambda folder, work: load_with_peft(train("sft", folder, work / "a", STILL).path / "model"),
    "train all weights": lambda folder, work: load_with_peft(
        train("sft", folder, work / "b", STILL | {"model.adapter": None}).path / "model"
    ),
}


@torch.no_grad()
def compute_logprobs(model):
    return model.eval()(input_ids=IDS).logits.float().log_softmax(-1)


def compare_ways(base, folder, work, ways=WAYS):
    """Return the messages of the ways that refuse the folder."""
    expected = compute_logprobs(load_with_peft(folder))
    effect = (expected - compute_logprobs(AutoModelForCausalLM.from_pretrained(base))).norm()
    refusals = {}
    for name in ways:
        try:
            actual = compute_logprobs(WAYS[name](folder, work))
        except ModelError as error:
            refusals[name] = str(error)
        else:
            assert (actual - expected).norm() < (0.15 if name == "16 bits" else 1e-3) * effect, name
    return refusals


@pytest.mark.sample("1-True")
@pytest.mark.parametrize("is_tied", [False, True])
@pytest.mark.parametrize("seed", range(20))
def test_a_drawn_adapter_gives_pefts_outputs(seed, is_tied, bases, tmp_path):
    settings = draw_settings(seed)
    refusals = compare_ways(bases[is_tied], save_trained(bases[is_tied], tmp_path / "tuned", **settings), tmp_path)

    causes = [name for name in ("init_lora_weights", "rank_pattern") if name in settings]
    causes += ["embeddings"] if "embed_tokens" in settings["target_modules"] else []
    assert list(refusals) == ["continue"] * bool(causes), settings
    assert all(cause in refusals["continue"] for cause in causes)


@pytest.mark.sample("head", "two copies")
@pytest.mark.parametrize(
    "settings",
    [
        {"target_modules": ["q_proj", "lm_head"]},
        {"modules_to_save": ["embed_tokens", "lm_head"]},
        {"modules_to_save": ["lm_head"]},
    ],
    ids=["head", "two copies", "one copy"],
)
def test_a_tied_head_that_was_trained_apart_stays_apart(settings, bases, tmp_path):
    folder = save_trained(bases[True], tmp_path / "tuned", **settings)
    assert compare_ways(bases[True], folder, tmp_path, ["load", "16 bits", "continue"]) == {}


def test_pissa_is_loaded_but_not_continued(bases, tmp_path):
    folder = save_trained(bases[False], tmp_path / "tuned", init_lora_weights="pissa")
    refusals = compare_ways(bases[False], folder, tmp_path, ["16 bits", "continue"])
    assert list(refusals) == ["continue"] and "init_lora_weights=pissa" in refusals["continue"]


@pytest.mark.slow
def test_an_adapter_that_replaces_a_weight_of_its_base_is_loaded_but_not_continued(bases, tmp_path):
    folder = save_trained(bases[False], tmp_path / "tuned", target_modules=["lm_head"])
    file = folder / "adapter_model.safetensors"
    save_file({key: 2 * value if "base_layer" in key else value for key, value in load_file(file).items()}, file)
    refusals = compare_ways(bases[False], folder, tmp_path)
    assert list(refusals) == ["continue"] and "replaces lm_head.base_layer.weight" in refusals["continue"]


def damage(folder, fault):
    file, config = folder / "adapter_model.safetensors", folder / "adapter_config.json"
    if fault == "lora_alpha=0":
        config.write_text(json.dumps(json.loads(config.read_bytes()) | {"lora_alpha": 0}))
    else:
        prefixed = {f"_orig_mod.{key}": value.clone() for key, value in load_file(file).items()}
        save_file(prefixed if fault == "_orig_mod" else {}, file)


@pytest.mark.sample("merge-no tensors", "continue-lora_alpha=0", "load-_orig_mod")
@pytest.mark.parametrize("fault", ["no tensors", "lora_alpha=0", "_orig_mod"])
@pytest.mark.parametrize("way", WAYS)
def test_an_adapter_that_cannot_have_an_effect_is_refused(way, fault, bases, tmp_path):
    damage(folder := save_trained(bases[False], tmp_path / "tuned"), fault)
    with pytest.raises(ModelError, match=fault):
        WAYS[way](folder, tmp_path)


@pytest.mark.sample("load")
@pytest.mark.parametrize("way", WAYS)
def test_an_untrained_adapter_is_reported_once(way, bases, tmp_path, caplog):
    WAYS[way](save_trained(bases[False], tmp_path / "new", spread=0), tmp_path)
    assert caplog.text.count("is untrained") == 1
