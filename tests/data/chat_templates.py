"""Chat templates in the styles that models publish, and small tokenizers that have their special tokens."""

from __future__ import annotations

import functools
from typing import Any

from tokenizers import Tokenizer, decoders, models, normalizers, pre_tokenizers, processors, trainers
from transformers import PreTrainedTokenizerFast

CHATML = """{%- if tools %}<|im_start|>system
Tools:
{% for tool in tools %}{{ tool | tojson }}
{% endfor %}<|im_end|>
{% endif -%}
{%- for m in messages %}{{ '<|im_start|>' + m.role + '\n' + m.content }}
{%- for call in m.tool_calls or [] %}{{ '\n<tool_call>\n' + call.function | tojson + '\n</tool_call>' }}{% endfor -%}
{{ '<|im_end|>\n' }}{% endfor %}{% if add_generation_prompt %}{{ '<|im_start|>assistant\n' }}{% endif %}"""

LLAMA_3 = """{{ bos_token }}{% for m in messages %}{{ '<|start_header_id|>' + m.role + '<|end_header_id|>\n\n'
+ m.content | trim + '<|eot_id|>' }}{% endfor %}
{%- if add_generation_prompt %}{{ '<|start_header_id|>assistant<|end_header_id|>\n\n' }}{% endif %}"""

ZEPHYR = """{% for m in messages %}{{ '<|' + m.role + '|>\n' + m.content + eos_token + '\n' }}
{%- if loop.last and add_generation_prompt %}{{ '<|assistant|>\n' }}{% endif %}{% endfor %}"""

MISTRAL = """{{ bos_token }}{% for m in messages %}
{%- if m.role == 'user' %}{{ '[INST] ' + m.content + ' [/INST]' }}
{%- elif m.role == 'assistant' %}{{ ' ' + m.content + eos_token }}
{%- else %}{{ raise_exception('Only user and assistant roles are supported!') }}{% endif %}{% endfor %}"""

PHI_3 = """{% for m in messages %}{{ '<|' + m.role + '|>\n' + m.content + '<|end|>\n' }}{% endfor %}
{%- if add_generation_prompt %}{{ '<|assistant|>\n' }}{% else %}{{ eos_token }}{% endif %}"""

QWEN_3 = """{%- set ns = namespace(last=-1) %}
{%- for m in messages %}{% if m.role == 'user' %}{% set ns.last = loop.index0 %}{% endif %}{% endfor %}
{%- for m in messages %}{{ '<|im_start|>' + m.role + '\n' }}
{%- if m.role == 'assistant' and loop.index0 > ns.last %}
{{- '<think>\n' + (m.reasoning_content or '') + '\n</think>\n\n' }}{% endif %}
{{- m.content + '<|im_end|>\n' }}{% endfor %}
{%- if add_generation_prompt %}{{ '<|im_start|>assistant\n' }}{% endif %}"""
"""This template renders reasoning only after the last user turn, so it rewrites earlier responses."""

QWEN_3_MARKED = QWEN_3.replace(
    "{{- m.content + '<|im_end|>\n' }}",
    "{%- if m.role == 'assistant' %}{% generation %}{{- m.content + '<|im_end|>' }}{% endgeneration %}{{ '\n' }}"
    "{%- else %}{{- m.content + '<|im_end|>\n' }}{% endif %}",
)

OPENS_THINK_TAG = """{{ bos_token }}{% for m in messages %}{{ '<|' + m.role + '|>' }}
{%- if m.role == 'assistant' %}{{ m.content.split('</think>')[-1] + eos_token }}
{%- else %}{{ m.content }}{% endif %}{% endfor %}
{%- if add_generation_prompt %}{{ '<|assistant|><think>\n' }}{% endif %}"""
"""As in DeepSeek-R1 and QwQ, the prompt ends with an open `<think>` tag and earlier turns lose their reasoning."""

CONTINUES_AFTER_END_TOKEN = """{% for m in messages %}
{{- '<|' + m.role + '|>' + m.content + '<|end|><|im_end|>' }}{% endfor %}
{%- if add_generation_prompt or messages[-1].role == 'assistant' %}{{ '<|assistant|>' }}{% endif %}"""
"""As in Command A, two tokens end a turn, and the next turn is opened even without `add_generation_prompt`."""

SPECIAL_TOKENS = [
    "<pad>", "<s>", "</s>", "<|im_start|>", "<|im_end|>", "<|start_header_id|>", "<|end_header_id|>", "<|eot_id|>",
    "<|end|>", "<|user|>", "<|assistant|>", "<|system|>",
]  # fmt: skip
SENTENCES = [
    "Question: why does the lamp flicker?\n\nAnswer: the fuse is loose.",
    "Human: hello there Assistant: hi",
] * 9


@functools.cache
def _train_byte_level(add_bos: bool) -> str:
    backend = Tokenizer(models.BPE())
    backend.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    backend.decoder = decoders.ByteLevel()
    alphabet = pre_tokenizers.ByteLevel.alphabet()
    backend.train_from_iterator(
        SENTENCES,
        trainers.BpeTrainer(
            vocab_size=400, special_tokens=SPECIAL_TOKENS, initial_alphabet=alphabet, show_progress=False
        ),
    )
    if add_bos:
        backend.post_processor = processors.TemplateProcessing(single="<s> $A", special_tokens=[("<s>", 1)])
    return backend.to_str()


def build_byte_level_tokenizer(chat: str | None = None, *, add_bos: bool = False) -> Any:
    """Build a byte-level tokenizer that can encode any text. With ``add_bos``, it prepends <s>."""
    return _wrap_tokenizer(Tokenizer.from_str(_train_byte_level(add_bos)), chat)


def build_prefix_space_tokenizer(chat: str | None = None, *, as_llama: bool) -> Any:
    """Build a tokenizer that prepends a space, as Llama 2 and Mistral do, with a normalizer or with Metaspace."""
    backend = Tokenizer(models.BPE(byte_fallback=True, unk_token="<unk>", fuse_unk=True))
    if as_llama:
        backend.normalizer = normalizers.Sequence([normalizers.Prepend("▁"), normalizers.Replace(" ", "▁")])
        backend.decoder = decoders.Sequence(
            [decoders.Replace("▁", " "), decoders.ByteFallback(), decoders.Fuse(), decoders.Strip(" ", 1, 0)]
        )
    else:
        backend.pre_tokenizer = pre_tokenizers.Metaspace(prepend_scheme="always", split=False)
        backend.decoder = decoders.Sequence([decoders.Metaspace(prepend_scheme="always", split=False)])
    bytes_ = [f"<0x{number:02X}>" for number in range(256)]
    letters = [chr(code) for code in range(33, 127)]
    backend.train_from_iterator(
        SENTENCES,
        trainers.BpeTrainer(
            vocab_size=700, special_tokens=[*SPECIAL_TOKENS, "<unk>", *bytes_], initial_alphabet=[*letters, "▁"],
            show_progress=False,
        ),
    )  # fmt: skip
    return _wrap_tokenizer(backend, chat)


def _wrap_tokenizer(backend: Tokenizer, chat: str | None) -> Any:
    tokenizer = PreTrainedTokenizerFast(
        tokenizer_object=backend,
        pad_token="<pad>",
        bos_token="<s>",
        eos_token="</s>",
        clean_up_tokenization_spaces=False,
    )
    tokenizer.chat_template = chat
    return tokenizer
