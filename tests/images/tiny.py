"""Tiny random vision-language models with their published processor classes."""

import json

import numpy as np
import torch
import transformers
from PIL import Image

from tests.census.models import TEN_FAMILIES, TOKEN_IDS, _shrink, build_tokenizer

TEMPLATE = (
    "{% for m in messages %}<|open|>{{ m.role }}\n{% if m.content is string %}{{ m.content }}{% else %}"
    "{% for part in m.content %}{% if part.type == 'image' %}IMAGE{% else %}{{ part.text }}{% endif %}{% endfor %}"
    "{% endif %}<|end|>{% endfor %}{% if add_generation_prompt %}<|open|>assistant\n{% endif %}"
)
TOKENS = {
    "image_token": "<image>",
    "video_token": "<|video|>",
    "audio_token": "<audio>",
    "boi_token": "<boi>",
    "eoi_token": "<eoi>",
    "boa_token": "<boa>",
    "eoa_token": "<eoa>",
}
SQUARE = {"image_size": 32, "patch_size": 8}
SIDES = {"height": 32, "width": 32}
TILES = {"max_image_size": {"longest_edge": 32}, "size": {"longest_edge": 128}}
QWEN = {
    "marker": "<boi><image><eoi>",
    "text": {"rope_parameters": {"rope_type": "default", "rope_theta": 100.0, "mrope_section": [4, 2, 2]}},
    "vision": {"patch_size": 8, "num_heads": 4},
    "images": {"patch_size": 8, "size": {"shortest_edge": 1024, "longest_edge": 10**6}},
    "classes": ("Qwen3VLProcessor", "Qwen2VLImageProcessor"),
}
IDEFICS = {"vision": SQUARE, "images": TILES, "processor": {"image_seq_len": 4}}
FAMILIES = {
    "idefics3": IDEFICS | {"classes": ("Idefics3Processor", "Idefics3ImageProcessor")},
    "smolvlm": IDEFICS | {"classes": ("SmolVLMProcessor", "SmolVLMImageProcessor")},
    "llava": {
        "vision": SQUARE,
        "images": {"size": {"shortest_edge": 32}, "crop_size": SIDES},
        "processor": {"patch_size": 8, "vision_feature_select_strategy": "default", "num_additional_image_tokens": 1},
        "classes": ("LlavaProcessor", "CLIPImageProcessor"),
    },
    "qwen2_5_vl": QWEN | {"classes": ("Qwen2_5_VLProcessor", "Qwen2VLImageProcessor")},
    "qwen3_vl": QWEN | {"vision": QWEN["vision"] | {"deepstack_visual_indexes": [0, 1]}},
    "qwen3_5": QWEN | {"text": {"rope_parameters": QWEN["text"]["rope_parameters"] | {"partial_rotary_factor": 1.0}}},
    "gemma3": {
        "marker": "<boi>",
        "config": {"mm_tokens_per_image": 4},
        "vision": SQUARE,
        "images": {"size": SIDES},
        "processor": {"image_seq_length": 4},
        "classes": ("Gemma3Processor", "Gemma3ImageProcessor"),
    },
    "gemma4": {
        "text": {"use_bidirectional_attention": "vision"},
        "vision": {"patch_size": 4, "pooling_kernel_size": 2, "position_embedding_size": 64},
        "images": {"patch_size": 4, "pooling_kernel_size": 2},
        "classes": ("Gemma4Processor", "Gemma4ImageProcessor"),
    },
}


def save_model(family, folder):
    spec = FAMILIES[family]
    template = TEMPLATE.replace("IMAGE", spec.get("marker", "<image>"))
    others = ["<fake_token_around_image>", "<end_of_utterance>", "<global-img>"]
    others += [f"<row_{row}_col_{column}>" for row in range(1, 7) for column in range(1, 7)]
    build_tokenizer(template, ["<|open|>", *TOKENS.values(), *others]).save_pretrained(folder)
    tokenizer = transformers.AutoTokenizer.from_pretrained(folder, extra_special_tokens=TOKENS, fairlead_image_size=64)
    tokenizer.save_pretrained(folder)

    settings = _shrink(transformers.AutoConfig.for_model(family)) | spec.get("config", {})
    settings.setdefault("vision_config", _shrink(transformers.Gemma4VisionConfig()))
    settings["vision_config"] |= spec["vision"]
    settings["text_config"] |= TOKEN_IDS | TEN_FAMILIES.get(family, {}) | spec.get("text", {})
    settings["text_config"] |= {"num_hidden_layers": 2, "initializer_range": 0.1}
    config = transformers.AutoConfig.for_model(family, **settings)
    for name in ("image_token_id", "video_token_id", "audio_token_id", "pad_token_id"):
        if hasattr(config, name):
            setattr(config, name, getattr(tokenizer, name))
    torch.manual_seed(0)
    model = transformers.AutoModelForImageTextToText.from_config(config)
    if family == "gemma3":  # Its projector starts at zero.
        torch.nn.init.normal_(model.model.multi_modal_projector.mm_input_projection_weight, std=0.1)
    model.save_pretrained(folder)

    processor_class, image_class = spec["classes"]
    files = {
        "preprocessor_config.json": {"image_processor_type": image_class, **spec["images"]},
        "processor_config.json": {"processor_class": processor_class, **spec.get("processor", {})},
    }
    for name, content in files.items():
        (folder / name).write_text(json.dumps(content), "utf-8")
    return str(folder)


def draw(seed, width=48, height=32):
    return Image.fromarray(np.random.default_rng(seed).integers(0, 256, (height, width, 3), dtype=np.uint8))
