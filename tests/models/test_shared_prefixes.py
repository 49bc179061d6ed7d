"""Tests that computing a shared prefix once gives the same results as computing each text separately."""

import pytest
import torch
from transformers import MODEL_FOR_SEQUENCE_CLASSIFICATION_MAPPING, AutoModelForSequenceClassification

import fairlead
from fairlead.data.batching.pack import token_batch
from fairlead.data.rendering.render import Tree
from fairlead.models.roles import Models
from fairlead.rollout.rewards.reward_model import ClassifierReward
from tests.end_to_end.rows import SCRATCH, build_run_settings
from tests.families import PACKED_FAMILIES
from tests.tiny import CPU, build_tiny_base, build_tiny_models, build_tiny_tokenizer, collect_gradients, relative_error

SHARED_PREFIX_TREES = [
    Tree((1, 2, 3, 4), ((5, 6), (7,))),
    Tree((1, 2, 3, 8, 9, 3), ((9,),), (False, False, False, False, True, False)),
    Tree((1, 2, 3, 8, 9), ((4, 4), (5,))),
    Tree((1, 5), ((6,),)),
]


@pytest.mark.parametrize("lora", [False, True])
def test_logprobs_and_gradients_match_padded_rows(lora):
    results = {}
    for packed, shape in ((True, (1, 17)), (False, (6, 7))):
        role_models, batch = (
            build_tiny_models(("policy",), dtype=torch.float64, lora=lora),
            token_batch(SHARED_PREFIX_TREES, packed=packed, pad_id=0),
        )
        assert batch.input_ids.shape == shape
        with role_models.use("policy"):
            logprobs = role_models(batch, frozenset({"logprobs"})).logprobs[batch.loss_mask]
            logprobs.square().sum().backward()
        results[packed] = {"logprobs": logprobs.detach(), **collect_gradients(role_models)}
    assert relative_error(results[True], results[False]) < 1e-10


@pytest.mark.sample("opt")
@pytest.mark.parametrize("family", PACKED_FAMILIES)
def test_a_reward_model_reads_a_prompt_once_and_scores_as_transformers_does(family, tmp_path):
    config = build_tiny_base(family).model.config
    if type(config) not in MODEL_FOR_SEQUENCE_CLASSIFICATION_MAPPING:
        pytest.skip("transformers has no classifier of this family")
    config.num_labels = 1
    model = AutoModelForSequenceClassification.from_config(config, attn_implementation="eager").eval()
    model.save_pretrained(tmp_path)
    build_tiny_tokenizer().save_pretrained(tmp_path)
    rows = [(3, 4, 5, 6, 7), (9, 8), (3, 4, 5, 8), (3, 4, 5, 6, 7), (3, 4), (7,)]
    with torch.no_grad():
        expected = [float(model(torch.tensor([row])).logits) for row in rows]
    token_counts = []
    model.get_input_embeddings().register_forward_hook(lambda _, inputs, __: token_counts.append(inputs[0].numel()))
    actual = ClassifierReward(str(tmp_path), model, CPU).score_ids(rows)
    assert actual == pytest.approx(expected, abs=1e-5)
    assert actual[0] == actual[3]
    assert token_counts == [12, 13, 10, 2 + 4 + 2 + 1 + 2]  # The first three are the check of packing.


@pytest.mark.sample("5.0")
@pytest.mark.parametrize("alpha", [0.0, 5.0])
def test_with_neftune_each_sequence_keeps_its_own_tokens(alpha, tmp_path, monkeypatch):
    forward, batches = Models.forward, []
    monkeypatch.setattr(Models, "forward", lambda *args, **kwargs: batches.append(args[1]) or forward(*args, **kwargs))
    rows = [{"prompt": f"Say this number in a word, please: {number}", "response": "no"} for number in range(40)]
    args = build_run_settings("sft", tmp_path, **{"model.scratch": SCRATCH, "sft.neftune_alpha": alpha})
    fairlead.train({"algorithm": "sft"}, args, data=rows)
    assert any(batch.input_ids.numel() < batch.num_tokens for batch in batches) == (not alpha)
