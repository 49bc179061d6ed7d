"""Chat templates, conversations and tiny models for the tests of what an export keeps."""

import json
from pathlib import Path
from typing import Any

import torch
from tests.data import chat_templates
from tests.scripted import PLAIN, START, add_calls, save_scripted_model
from tests.tiny import build_tiny_tokenizer
from transformers import AutoConfig, AutoModelForCausalLM, AutoModelForImageTextToText

DATED = """{{- '<|start_header_id|>system<|end_header_id|>\n\nToday: ' + strftime_now('%d %b %Y') + ', 23 ships\n' }}
{%- for tool in tools or [] %}{{ tool | tojson(indent=4) + '\n\n' }}{% endfor %}
{{- (messages[0].content if messages[0].role == 'system' else '') + '<|eot_id|>' }}
{%- for m in messages if m.role != 'system' %}{{ '<|start_header_id|>' + m.role + '<|end_header_id|>\n\n' }}
{%- if m.tool_calls %}
{%- if m.tool_calls | length > 1 %}{{ raise_exception('Only one call at once') }}{% endif %}
{%- set call = m.tool_calls[0].function %}
{{- '{"name": "' + call.name + '", "parameters": ' + call.arguments | tojson + '}' }}
{%- else %}{{ m.content | tojson if m.role == 'tool' else m.content }}{% endif %}{{ '<|eot_id|>' }}{% endfor %}
{%- if add_generation_prompt %}{{ '<|start_header_id|>assistant<|end_header_id|>\n\n' }}{% endif %}"""
"""As in Llama 3.2: a date, indented tools, one call without a marker, and results as JSON."""

SYSTEM_LAST = """{%- set last = messages | selectattr('role', 'eq', 'user') | list | last %}
{%- for m in messages %}{% if m.role == 'user' %}
{%- if tools and m == last %}{{ '[TOOLS]' + tools | tojson + '[/TOOLS]' }}{% endif %}{{ '[INST]' }}
{%- if loop.last and messages[0].role == 'system' %}{{ messages[0].content + '\n\n' }}{% endif %}
{{- m.content + '[/INST]' }}
{%- elif m.tool_calls %}{{ '[CALLS][' }}{% for call in m.tool_calls %}
{{- (call.function | tojson)[:-1] + ', "id": "' + call.id + '"}' + ('' if loop.last else ', ') }}{% endfor %}
{{- ']' + eos_token }}
{%- elif m.role == 'tool' %}{{ '[RESULT]{"content": ' + m.content + ', "id": "' + m.tool_call_id + '"}[/RESULT]' }}
{%- elif m.role == 'assistant' %}{{ m.content + eos_token }}{% endif %}{% endfor %}"""
"""As in Mistral 0.3: the system prompt and the tools come before the last question, and calls have IDs."""

XML_CALLS = """{%- if tools %}
{{- '<|im_start|>system\n<tools>\n' }}{% for tool in tools %}{{ tool | tojson + '\n' }}{% endfor %}
{{- '</tools><|end|>' }}
{%- endif %}{% for m in messages %}{{ '<|im_start|>' + m.role + '\n' }}
{%- if m.role == 'assistant' and not messages[loop.index:] | selectattr('role', 'eq', 'user') | list %}
{{- '<think>\n' + (m.reasoning_content or '') + '\n</think>\n\n' }}{% endif %}{{ m.content }}
{%- for call in m.tool_calls or [] %}{{ '<tool_call>\n<function=' + call.function.name + '>\n' }}
{%- for key, value in call.function.arguments | items %}
{{- '<parameter=' + key + '>\n' + value | string + '\n</parameter>\n' }}{% endfor %}
{{- '</function>\n</tool_call>' }}{% endfor %}{{ '<|end|>' }}{% endfor %}
{%- if add_generation_prompt %}{{ '<|im_start|>assistant\n' }}
{{- '<think>\n\n</think>\n\n' if enable_thinking is false else '<think>\n' }}{% endif %}"""
"""As in Qwen3.5: arguments in XML, reasoning only after the last question, and a prompt that opens the reasoning."""

TEMPLATES = {
    "dated": DATED,
    "system last": SYSTEM_LAST,
    "xml calls": XML_CALLS,
    "long date": "{{ strftime_now('%B %-d, %Y (%m/%y)') }}" + chat_templates.ZEPHYR,
    "odd text": '{{ \'Keep {{name}}, """, \\\\n, \t and \u200b as they are.\r"\' }}' + chat_templates.ZEPHYR,
    "plain calls": add_calls(PLAIN),
    "qwen 3": chat_templates.QWEN_3,
    "phi 3": chat_templates.PHI_3,
}


def build_tool(name):
    properties = {"days": {"type": "integer", "description": 'A "count", é: {1}'}, "port": {"type": "string"}}
    parameters = {"type": "object", "properties": properties, "required": ["days", "port"]}
    return {"type": "function", "function": {"name": name, "description": "The tide.", "parameters": parameters}}


TOOLS = [build_tool("tide"), build_tool("moon")]
ARGUMENTS = {"days": 3, "port": "Leith, Fife"}


def build_conversation(*steps):
    """Each step is "user", "assistant", "system", or the number of calls, which are followed by their results."""
    messages = []
    for index, step in enumerate(steps):
        if isinstance(step, str):
            messages.append({"role": step, "content": f"Text {index}."})
            continue
        ids = [f"call{index:03d}{number:02d}" for number in range(step)]
        calls = [{"id": each, "type": "function", "function": {"name": "tide", "arguments": ARGUMENTS}} for each in ids]
        messages.append({"role": "assistant", "content": "", "tool_calls": calls})
        messages += [{"role": "tool", "content": "High.", "tool_call_id": each} for each in ids]
    return messages


def save_exportable_model(folder, script, template=PLAIN, **generation):
    """Save a scripted model. llama.cpp needs a merge, whose token replaces a byte that UTF-8 does not use."""
    save_scripted_model(folder, script, template)
    tokenizer = json.loads((folder / "tokenizer.json").read_text("utf-8"))
    tokenizer["model"]["vocab"]["qz"] = tokenizer["model"]["vocab"].pop("ÿ")
    tokenizer["model"]["merges"] = [["q", "z"]]
    (folder / "tokenizer.json").write_text(json.dumps(tokenizer), "utf-8")

    file = folder / "generation_config.json"
    file.write_text(json.dumps(json.loads(file.read_text()) | generation))
    return folder


LOOP = {START: {"Ho ": 1}, "Ho ": {"Ho ": 0.6, "hum.": 0.4}}
"""Greedy decoding repeats the first phrase forever, unless a repetition penalty applies."""


def save_qwen3_5(folder: Path, *, has_vision: bool = False, is_tied: bool = False, **changes: Any) -> Path:
    """Save a Qwen3.5 model in which three value heads share each key head."""
    rope = {"rope_type": "default", "rope_theta": 1e4, "partial_rotary_factor": 0.5, "mrope_section": [4, 2, 2]}
    text = {
        "vocab_size": 320, "hidden_size": 32, "intermediate_size": 64, "num_hidden_layers": 4, "head_dim": 32,
        "num_attention_heads": 4, "num_key_value_heads": 2, "max_position_embeddings": 256, "rope_parameters": rope,
        "layer_types": ["linear_attention", "full_attention"] * 2, "linear_num_key_heads": 2,
        "linear_num_value_heads": 6, "linear_key_head_dim": 16, "linear_value_head_dim": 16, "eos_token_id": 1,
    } | changes  # fmt: skip
    torch.manual_seed(0)
    if has_vision:
        vision = {"depth": 1, "hidden_size": 16, "intermediate_size": 16, "num_heads": 2, "out_hidden_size": 32}
        config = AutoConfig.for_model("qwen3_5", text_config=text, vision_config=vision, tie_word_embeddings=is_tied)
        model = AutoModelForImageTextToText.from_config(config)
    else:
        config = AutoConfig.for_model("qwen3_5_text", **text, tie_word_embeddings=is_tied)
        model = AutoModelForCausalLM.from_config(config)
    for parameter in model.parameters():
        parameter.data.normal_(std=0.2)
    model.save_pretrained(folder)

    tokenizer = build_tiny_tokenizer()
    tokenizer.chat_template = "{% for m in messages %}{{ m.role }}: {{ m.content }}{{ eos_token }}{% endfor %}So"
    tokenizer.save_pretrained(folder)
    return folder
