"""Models and files for `fairlead align`."""

import json
import random

from tests.scripted import START, save_scripted_model
from transformers import AutoModelForCausalLM

KIND, COLD = "Gladly, here is how you can do it.", "Go and look that up for yourself."
SCRIPT = {START: {COLD: 0.52, KIND: 0.48}}
QUICK = {"tracking.console": False, "train.check_prompts": 32, "train.num_samples": 0, "train.retention": False}
# A scripted model has its preferences in its head, and the responses to all prompts are the same.
LEARNS = QUICK | {"model.adapter": None, "optim.learning_rate": 0.02, "train.steps": 4}


def save_model(folder, *template, script=None):
    """Save a scripted model whose attention copies a little of the response, so that a reward head can read it."""
    model = AutoModelForCausalLM.from_pretrained(save_scripted_model(folder, script or SCRIPT, *template))
    layer = model.model.layers[0]
    layer.input_layernorm.weight.data.fill_(1)
    layer.self_attn.v_proj.weight.data.fill_diagonal_(1)
    layer.self_attn.o_proj.weight.data.fill_diagonal_(100)[0] = 0
    model.save_pretrained(folder)
    return str(folder)


def write_rows(path, build_row, count=100):
    rows = [{"prompt": f"Question {number}?"} | build_row(number) for number in range(count)]
    path.write_text("".join(json.dumps(row) + "\n" for row in rows))
    return str(path)


def prefer_kind(_):
    return {"chosen": KIND, "rejected": COLD}


def prefer_either(number):
    return dict(zip(("chosen", "rejected"), random.Random(number).sample([KIND, COLD], 2), strict=True))


def prefer_longer(_):
    return {"chosen": KIND * 2, "rejected": KIND}
