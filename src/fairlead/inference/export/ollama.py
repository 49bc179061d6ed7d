"""Writes an Ollama Modelfile with the chat template in Go syntax, the stop strings and the sampling defaults.

The text around each turn is discovered by rendering test conversations with the model's own template.
"""

from __future__ import annotations

import json
import re
from pathlib import Path
from typing import Any

from jinja2 import TemplateError

from fairlead.errors import ModelError
from fairlead.models.loading.load import load_tokenizer

SYSTEM = "Sarsaparilla"
QUESTION = "Quincunx"
ANSWER = "Alabaster"
LAST = "Labyrinth"
"""Placeholder messages that do not occur in any chat template."""


def build_modelfile(folder: Path, file: str) -> str:
    """Return the Modelfile for the model in ``folder``, whose GGUF file is named ``file``.

    Raises ModelError if the chat template cannot be translated, for example because it drops earlier turns.
    """
    from transformers import GenerationConfig

    tokenizer = load_tokenizer(str(folder))
    lines = [f"FROM ./{file}"]
    if tokenizer.chat_template:
        lines.append(f'TEMPLATE """{build_go_template(tokenizer)}"""')
    config = GenerationConfig()
    if (folder / "generation_config.json").is_file():
        config = GenerationConfig.from_pretrained(folder)
    ends = config.eos_token_id if isinstance(config.eos_token_id, list) else [config.eos_token_id]
    stop_strings = dict.fromkeys(tokenizer.convert_ids_to_tokens(end) for end in ends if end is not None)
    lines += [f"PARAMETER stop {json.dumps(text, ensure_ascii=False)}" for text in stop_strings]
    for name in ("temperature", "top_k", "top_p", "min_p") if config.do_sample else ():
        if (value := getattr(config, name, None)) is not None:
            lines.append(f"PARAMETER {name} {value}")
    return "\n".join(lines) + "\n"


def build_go_template(tokenizer: Any) -> str:
    """Translate the chat template to Go's text/template with Ollama's variables. llama.cpp adds the BOS token."""

    def render(*turns: tuple[str, str]) -> str:
        messages = [{"role": role, "content": content} for role, content in turns]
        text = tokenizer.apply_chat_template(messages, tokenize=False, add_generation_prompt=True)
        adds_bos = tokenizer.bos_token and tokenizer("a")["input_ids"][:1] == [tokenizer.bos_token_id]
        return text.removeprefix(tokenizer.bos_token) if adds_bos else text

    opening, after_question, after_answer, closing = _split_at_markers(
        render(("user", QUESTION), ("assistant", ANSWER), ("user", LAST)), QUESTION, ANSWER, LAST
    )
    try:
        before_system, after_system, _ = _split_at_markers(
            render(("system", SYSTEM), ("user", QUESTION)), SYSTEM, QUESTION
        )
    except (TemplateError, ModelError):  # The template rejects or drops system messages.
        before_system = opening  # Gemma's authors advise putting it before the first question.
        after_system = "\n\n"
    opening, after_question, after_answer, closing, before_system, after_system = map(
        _quote_text, (opening, after_question, after_answer, closing, before_system, after_system)
    )
    return (
        "{{ range $i, $_ := .Messages }}"
        f'{{{{ if eq .Role "system" }}}}{before_system}{{{{ .Content }}}}'
        f'{{{{ else if eq .Role "assistant" }}}}{after_question}{{{{ .Content }}}}'
        f"{{{{ else if eq $i 0 }}}}{opening}{{{{ .Content }}}}"
        f"{{{{ else if and $.System (eq $i 1) }}}}{after_system}{{{{ .Content }}}}"
        f"{{{{ else }}}}{after_answer}{{{{ .Content }}}}{{{{ end }}}}{{{{ end }}}}{closing}"
    )


def _quote_text(text: str) -> str:
    """Write text as a string literal if it could begin an action of the template, or end it in the Modelfile."""
    if not re.search(r'\{\{|""|[{"]$', text):
        return text
    escapes = {"\\": r"\\", '"': r"\x22", "\n": r"\n", "\r": r"\r"}
    return f'{{{{ "{text.translate(str.maketrans(escapes))}" }}}}'


def _split_at_markers(text: str, *markers: str) -> list[str]:
    """Return the text before, between and after the markers."""
    parts: list[str] = []
    for marker in markers:
        before, separator, text = text.partition(marker)
        if not separator:
            raise ModelError(
                f"the chat template dropped the message {marker!r} of a test conversation, so it cannot be translated "
                "for Ollama",
                hint="export the model with --to gguf",
            )
        parts.append(before)
    return [*parts, text]
