"""Writes folders with published configurations, each with the weights of a shrunken model in its folder `shrunken`."""

import json
import string
from pathlib import Path

import torch
import transformers
from peft import LoraConfig, get_peft_model
from tokenizers.models import BPE

from fairlead.models.lora.plain_peft import hide_spurious_warnings
from fairlead.run.memory.meta import model_config
from tests.census.models import TOKEN_IDS, build_tokenizer, get_auto_class
from tests.images.tiny import QWEN, TEMPLATE, TOKENS

WIDTH = 32
NUM_LAYERS = 2
NUM_CLASSES = 8
"""A shrunken model follows a token of one class by one of the next, and then ends. That keeps sampling short."""


def describe(width, mlp, layers, heads, key_heads, vocabulary, positions, **others):
    return {
        "hidden_size": width,
        "intermediate_size": mlp,
        "num_hidden_layers": layers,
        "num_attention_heads": heads,
        "num_key_value_heads": key_heads,
        "vocab_size": vocabulary,
        "max_position_embeddings": positions,
        **others,
    }


MROPE = {"rope_type": "default", "rope_theta": 1e6, "mrope_section": [16, 24, 24]}
PUBLISHED = {
    "Qwen3-4B": ("qwen3", describe(2560, 9728, 36, 32, 8, 151936, 40960, head_dim=128, tie_word_embeddings=True)),
    "Qwen3-30B-A3B": ("qwen3_moe", describe(2048, 6144, 48, 32, 4, 151936, 40960, head_dim=128)),
    "Qwen2-7B": ("qwen2", describe(3584, 18944, 28, 28, 4, 152064, 32768)),
    "Qwen2.5-VL-7B": ("qwen2_5_vl", describe(3584, 18944, 28, 28, 4, 152064, 128000, rope_parameters=MROPE)),
    "Llama-3.1-8B": ("llama", describe(4096, 14336, 32, 32, 8, 128256, 131072)),
    "Llama-3.1-70B": ("llama", describe(8192, 28672, 80, 64, 8, 128256, 131072)),
    "Mistral-7B": ("mistral", describe(4096, 14336, 32, 32, 8, 32000, 32768)),
}
BUNDLED = {
    "Llama-2-7B": "llama-2-7b",
    "OPT-1.3B": "opt-1.3b",
    "GPT-Neo-2.7B": "gpt-neo-2.7b",
    "DistilBERT": "distilbert-imdb",
}
SHRUNKEN = {
    **dict.fromkeys(["hidden_size", "dim", "word_embed_proj_dim", "out_hidden_size"], WIDTH),
    **dict.fromkeys(["intermediate_size", "moe_intermediate_size", "ffn_dim", "hidden_dim"], 2 * WIDTH),
    **dict.fromkeys(["num_hidden_layers", "num_layers", "n_layers"], NUM_LAYERS),
    **dict.fromkeys(["num_attention_heads", "num_heads", "n_heads", "num_experts_per_tok"], 2),
    **dict.fromkeys(["num_experts", "num_local_experts"], 4),
    "num_key_value_heads": 1,
    "head_dim": WIDTH // 2,
    "depth": 1,
    "vocab_size": 352,
    "tie_word_embeddings": False,
    "layer_types": None,
    "mrope_section": [4, 2, 2],
    "attention_types": [[["global", "local"], 1]],
    "attention_layers": ["global", "local"],
    "window_size": 672,
}


def build_config(name, tokenizer):
    if name in BUNDLED:
        config = model_config(BUNDLED[name])
    elif (family := PUBLISHED[name][0]) == "qwen2_5_vl":
        ids = {f"{kind}_token_id": getattr(tokenizer, f"{kind}_token_id") for kind in ("image", "video")}
        config = transformers.Qwen2_5_VLConfig(
            text_config=PUBLISHED[name][1], vision_config={"hidden_size": 1280}, **ids
        )
    else:
        config = transformers.AutoConfig.for_model(family, **PUBLISHED[name][1])
    config.get_text_config().update(TOKEN_IDS)
    return config


def shrink(settings):
    return {
        name: shrink(value) if isinstance(value, dict) else SHRUNKEN.get(name, value)
        for name, value in settings.items()
    }


def save_tokenizer(name, folder):
    """Save a tokenizer of bytes and of the words in `rows.WORDS`."""
    if name == "DistilBERT":
        tokens = ["[PAD]", "[SEP]", "[CLS]", "[UNK]", "[MASK]", *(letter * 3 for letter in string.ascii_lowercase)]
        tokenizer = transformers.BertTokenizer({token: index for index, token in enumerate(tokens)})
    else:
        tokenizer = build_tokenizer(TEMPLATE.replace("IMAGE", QWEN["marker"]), special=())
        merges = [("Ġ" + letter * count, letter) for letter in string.ascii_lowercase for count in range(3)]
        words = {"".join(pair): index for index, pair in enumerate(merges, len(tokenizer))}
        tokenizer.backend_tokenizer.model = BPE(tokenizer.get_vocab() | words, merges)
        tokenizer.add_tokens(["<|open|>", *TOKENS.values()], special_tokens=True)
        tokenizer.save_pretrained(folder)
        tokenizer = transformers.AutoTokenizer.from_pretrained(folder, extra_special_tokens=TOKENS)
    tokenizer.save_pretrained(folder)
    return tokenizer


def save_model(name, folder, *, is_classifier=False):
    tokenizer = save_tokenizer(name, folder)
    config = build_config(name, tokenizer)
    if is_classifier and name != "DistilBERT":
        config.num_labels = 1
    small = type(config).from_dict(shrink(config.to_dict()))
    torch.manual_seed(0)
    if is_classifier:
        model = transformers.AutoModelForSequenceClassification.from_config(small, dtype=torch.float32)
    else:
        model = get_auto_class(config.model_type).from_config(small, dtype=torch.float32)
        teach_short_responses(model, tokenizer)
    model.save_pretrained(Path(folder, "shrunken"))
    config.architectures = model.config.architectures
    config.save_pretrained(folder)
    Path(folder, "model.safetensors").hardlink_to(Path(folder, "shrunken", "model.safetensors"))
    if hasattr(config, "vision_config"):
        settings = {"image_processor_type": "Qwen2VLImageProcessor", "processor_class": "Qwen2_5_VLProcessor"}
        Path(folder, "preprocessor_config.json").write_text(json.dumps(settings), "utf-8")


@torch.no_grad()
def teach_short_responses(model, tokenizer):
    """Make the model respond with a few random words, and then with 0 or 1."""
    words = tokenizer.convert_tokens_to_ids([f"Ġ{letter * 3}" for letter in string.ascii_lowercase])
    endings = [tokenizer.convert_tokens_to_ids(tokens) for tokens in (["Ġ"], ["0", "1"], [tokenizer.eos_token])]
    num_word_classes = NUM_CLASSES - len(endings)
    classes = [*(words[first::num_word_classes] for first in range(num_word_classes)), *endings]
    embeddings, head = model.get_input_embeddings().weight, model.get_output_embeddings().weight
    embeddings[:, 0] = 1
    for number, tokens in enumerate(classes):
        head[tokens, number] = 2
        embeddings[tokens, 0] = 0
        embeddings[tokens, number + 1] = 1


def save_reward_adapter(base, folder):
    """Save a reward adapter like StackLLaMA's."""
    model = transformers.AutoModelForSequenceClassification.from_pretrained(Path(base, "shrunken"), num_labels=1)
    model.name_or_path = base
    with hide_spurious_warnings():
        get_peft_model(
            model, LoraConfig(r=8, target_modules=["q_proj", "v_proj"], task_type="SEQ_CLS")
        ).save_pretrained(folder, save_embedding_layers=False)
    transformers.AutoTokenizer.from_pretrained(base).save_pretrained(folder)
