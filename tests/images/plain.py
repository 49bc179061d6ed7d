"""Rows with images, and what plain transformers computes for them."""

import torch

from fairlead.images.processor import load_processor
from tests.images.tiny import draw

IMAGE = {"type": "image"}
TEXT = {"type": "text", "text": "Which?"}
ROWS = [
    {"prompt": [{"role": "user", "content": content}], "images": images}
    for content, images in [
        ([IMAGE, TEXT], [draw(0)]),
        ([IMAGE, TEXT], [draw(1)]),
        ([TEXT], []),
        ([TEXT, IMAGE, TEXT, IMAGE], [draw(2, 32, 90), draw(0)]),
        ([IMAGE, IMAGE, TEXT], [draw(3, 64, 64)] * 2),
    ]
]


def process(tokenizer, row):
    text = tokenizer.apply_chat_template(row["prompt"], add_generation_prompt=True, tokenize=False)
    images = [row["images"]] if row["images"] else None
    return dict(load_processor(tokenizer, 64)(text=[text], images=images, return_tensors="pt"))


def compute_plain_logprobs(model, inputs, response):
    targets = torch.tensor([response])
    suffixes = {"input_ids": targets, "attention_mask": torch.ones_like(targets)}
    suffixes |= dict.fromkeys(("token_type_ids", "mm_token_type_ids"), torch.zeros_like(targets))
    extended = {name: torch.cat([inputs[name], suffixes[name]], 1) for name in suffixes.keys() & inputs.keys()}
    logits = model(**inputs | extended).logits[0, -len(response) - 1 : -1]
    return logits.log_softmax(-1).gather(1, targets.T)[:, 0]
