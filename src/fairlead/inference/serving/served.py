"""Adapts requests and replies to the served model: its chat template, its tool calls and its context length."""

from __future__ import annotations

import base64
import json
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from functools import cached_property, partial
from pathlib import Path
from typing import Any

from fairlead.data.formats.base import Notes
from fairlead.data.formats.turns import read_messages, read_tools
from fairlead.data.rendering.render import Renderer
from fairlead.data.rendering.tool_calls import CallSyntax, find_call_syntax
from fairlead.data.sources import Row
from fairlead.errors import DataError, FairleadError
from fairlead.images import codec
from fairlead.images.processor import ImageProcessor, choose_image_size, open_processor
from fairlead.images.rows import PART_TYPES
from fairlead.models.architecture import get_max_positions, is_multimodal
from fairlead.models.loading.load import load_tokenizer
from fairlead.models.loading.pretrained import read_config
from fairlead.types import Prompt
from fairlead.utils.messages import warn
from fairlead.utils.request_media import refuse_references

DEFAULT_NEW_TOKENS = 1024
_LENGTH_OPTIONS = ("max_completion_tokens", "max_tokens", "max_output_tokens")
_TEXT_PARTS = ("text", "input_text", "output_text", "reasoning_text", "reasoning", "thinking")
_MESSAGE_FIELDS = ("role", "content", "name", "tool_calls", "tool_call_id", "function_call", "reasoning_content")
_VLLM_PARSERS = {
    "<function=": "qwen3_coder",
    "<arg_key>": "glm45",
    "<|tool_call>call:": "gemma4",
    "[TOOL_CALLS]": "mistral",
    "<tool_call>": "hermes",
    "parameters": "llama3_json",
}
"""vLLM's parser for the first of these texts that occurs in the markup of a call."""


class ServedModel:
    """Reads the tokenizer and the configuration of the model in ``folder``, but not its weights."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._tokenizer = load_tokenizer(str(folder))
        self._config = read_config(str(folder))

    @cached_property
    def _renderer(self) -> Renderer | None:
        with suppress(DataError):
            return Renderer(self._tokenizer, template="chat", max_length=2**30)
        return None

    @cached_property
    def _syntax(self) -> CallSyntax | None:
        return None if self._renderer is None else find_call_syntax(self._renderer)

    @cached_property
    def _images(self) -> ImageProcessor | None:
        """The processor at the resolution of the training run, or None for a model that reads only text."""
        if not is_multimodal(self._config):
            return None
        try:
            return open_processor(self._tokenizer)
        except FairleadError as error:
            warn(f"warning: this server reads only text: {error}")
            return None

    @contextmanager
    def use_own_processor(self) -> Iterator[None]:
        """Give the transformers server the processor of training. Its own would need the packages for video too."""
        from transformers import ProcessorMixin
        from transformers.cli.serving.model_manager import ModelManager

        manager: Any = ModelManager
        original = manager._load_processor
        if is_multimodal(self._config):
            processor: Any = self._tokenizer if self._images is None else self._images.processor
            processor.chat_template = self._tokenizer.chat_template or processor.chat_template
            if getattr(processor, "video_processor", True) is None:  # SmolVLM's own method reads it for any request.
                processor.apply_chat_template = partial(ProcessorMixin.apply_chat_template, processor)
            manager._load_processor = lambda *_, **__: processor
        try:
            yield
        finally:
            manager._load_processor = original

    def _prepare_part(self, part: dict[str, Any]) -> int:
        """Convert the image of a part in place, as training does, and return its number of tokens. It is not stored."""
        kind = part["type"]
        if kind in _TEXT_PARTS:
            return 0
        if self._images is None or kind not in ("image_url", "input_image"):
            accepted = "text" if self._images is None else "text and image_url"
            raise ValueError(f"the request has a part of type {kind!r}, but this model reads only {accepted}")
        refuse_references(part)
        url = part["image_url"]["url"] if isinstance(part["image_url"], Mapping) else part["image_url"]
        content = base64.b64decode(url.partition(",")[2])
        try:
            codec.read_header(content)
            image = codec.decode_image(content, is_reduced=choose_image_size(self._tokenizer) <= codec.REDUCED_SIZE)
            text, _ = self._images.expand_size(image.size)
        except DataError as error:
            raise ValueError(f"an image of the request cannot be read: {error.message}") from error
        url = f"data:image/png;base64,{base64.b64encode(codec.encode_png(image)).decode()}"
        part["image_url"] = {"url": url} if kind == "image_url" else url
        return len(self._tokenizer.encode(text, add_special_tokens=False))

    def list_vllm_options(self) -> list[str]:
        """Return the options with which vLLM parses this model's tool calls. Without them, it refuses tools."""
        parser = next((name for marker, name in _VLLM_PARSERS.items() if marker in repr(self._syntax)), None)
        return ["--enable-auto-tool-choice", "--tool-call-parser", parser] if parser else []

    def adapt_request(self, request: Mapping[str, Any]) -> dict[str, Any]:
        """Return the request for the transformers server. Raises ValueError if the model cannot answer it."""
        request = dict(request)
        if request.get("tools") and self._syntax is None:
            raise ValueError("this model does not support tools: its chat template has no tool calls that can be read")
        if "messages" in request:
            request["messages"] = list(map(_clean_message, _require_objects(request["messages"])))
        limit = get_max_positions(self._config)
        parts = [part for name in ("messages", "input") for part in _iter_parts(request.get(name))]
        size = sum(map(self._prepare_part, parts)) + self._count_prompt_tokens(request)
        wanted = next(iter([request.pop(name) for name in _LENGTH_OPTIONS if name in request]), None)
        if wanted is not None and (not isinstance(wanted, int) or wanted < 1):
            raise ValueError(f"the number of new tokens must be a positive integer, got {json.dumps(wanted)}")
        if limit is not None and size >= limit:
            raise ValueError(f"the prompt has {size} tokens, but the model's context length is {limit}")
        generation = json.loads(request.get("generation_config") or "null") or self._read_generation_defaults()
        new_tokens = wanted or generation.get("max_new_tokens") or DEFAULT_NEW_TOKENS
        generation["max_new_tokens"] = new_tokens if limit is None else min(new_tokens, limit - size)
        generation |= {"do_sample": request["temperature"] > 0} if "temperature" in request else {}
        if bias := request.pop("logit_bias", None):
            if not all(str(token).isdigit() and int(token) < len(self._tokenizer) for token in bias):
                raise ValueError(f"the keys of logit_bias must be token IDs below {len(self._tokenizer)}")
            request["logit_bias"] = {token: float(value) for token, value in bias.items()}
        return request | {"generation_config": json.dumps(generation)}

    def _read_generation_defaults(self) -> dict[str, Any]:
        path = self._folder / "generation_config.json"
        defaults = json.loads(path.read_bytes()) if path.is_file() else {"eos_token_id": self._tokenizer.eos_token_id}
        new_tokens = max(defaults.get("max_new_tokens") or 0, DEFAULT_NEW_TOKENS)
        return defaults | {"use_cache": True, "max_new_tokens": new_tokens}

    def _count_prompt_tokens(self, request: Mapping[str, Any]) -> int:
        """Return the length of the prompt, or 0 if only the server can render it."""
        if isinstance(request.get("prompt"), str):
            if not (size := len(self._tokenizer(request["prompt"]).input_ids)):
                raise ValueError("the prompt is empty")
            return size
        messages = request.get("messages", request.get("input"))
        if messages is not None and not self._tokenizer.chat_template:
            raise ValueError("this model has no chat template; use /v1/completions")
        messages = [{"role": "user", "content": messages}] if isinstance(messages, str) else messages
        texts = list(map(_remove_images, messages)) if isinstance(messages, list) else None
        row = Row({"messages": texts, "tools": request.get("tools")}, "the request")
        try:
            prompt = Prompt(tuple(read_messages(row, "messages", Notes())), tools=read_tools(row))
        except DataError as error:
            if "messages" in request:
                raise ValueError(error.message) from error
            return 0
        options = {"tools": request.get("tools"), "add_generation_prompt": True}
        options |= request.get("chat_template_kwargs", {})
        with suppress(Exception):  # The server reports what the template rejects.
            return len(self._tokenizer.apply_chat_template(list(prompt.prompt), return_dict=False, **options))
        return 0

    @contextmanager
    def parse_tool_calls(self) -> Iterator[None]:
        """Make the transformers server parse replies with this model's syntax. It knows only a few families."""
        from transformers.cli.serving import chat_completion, response, utils

        with ExitStack() as stack:
            stack.callback(setattr, utils, "get_response_template", utils.get_response_template)
            utils.get_response_template = partial(self._find_response_template, utils.get_response_template)
            modules: tuple[Any, ...] = (chat_completion, response)
            for module in modules:
                stack.callback(setattr, module, "parse_assistant_message", module.parse_assistant_message)
                module.parse_assistant_message = partial(self._parse_reply, module.parse_assistant_message)
            yield

    def _find_response_template(self, find: Any, processor: Any, model: Any) -> Any:
        """transformers assumes a family's usual chat template. With another one, it would return the prompt too."""
        template = find(processor, model)
        anchors = (template or {}).get("start_anchor")
        if not anchors or self._renderer is None:
            return template
        prompt = self._tokenizer.decode(list(self._renderer.prompt_ids([Prompt("Hello.")])[0]))
        anchors = [anchors] if isinstance(anchors, str) else anchors
        return template if any(anchor in prompt for anchor in anchors) else None

    def _parse_reply(self, parse: Any, processor: Any, model: Any, ids: Any, **options: Any) -> tuple[Any, Any, Any]:
        """Return the content, the reasoning and the tool calls of a reply."""
        from transformers.cli.serving.utils import ToolCall

        renderer = self._renderer
        tools = options.get("tools")
        if renderer is not None and self._syntax is not None and tools:
            text = self._tokenizer.decode([token for token in map(int, ids) if token != renderer.eos])
            before, calls = self._syntax.parse(text, tools)
            is_opened = renderer.reasoning_format.is_opened_by(self._tokenizer.decode(options["input_ids"][0]))
            content = renderer.text(self._tokenizer.encode(before, add_special_tokens=False))
            parts = renderer.reasoning_format.split(content, is_opened=is_opened)
            reasoning, content = (parts.reasoning.strip(), parts.answer) if parts else (None, content)
            parsed = [ToolCall(call.name, json.dumps(call.arguments, ensure_ascii=False)) for call in calls]
            return content.strip(), reasoning, parsed or None
        try:
            return parse(processor, model, ids, **options)
        except (ValueError, KeyError, TypeError):  # The model wrote a malformed call.
            return options["cleaned_content"], None, None


def _require_objects(messages: Any) -> list[dict[str, Any]]:
    if not isinstance(messages, list) or not messages or not all(isinstance(message, dict) for message in messages):
        raise ValueError("messages must be a non-empty list of objects")
    return messages


def _clean_message(message: Mapping[str, Any]) -> dict[str, Any]:
    """Remove the empty fields that a client sends when it repeats an earlier reply, and rename `developer`."""
    cleaned = {key: value for key, value in message.items() if value not in (None, [])}
    for call in cleaned.get("tool_calls", ()):
        call["function"]["arguments"] = call["function"].get("arguments") or "{}"
    return cleaned | ({"role": "system"} if cleaned.get("role") == "developer" else {})


def _remove_images(message: Any) -> Any:
    """Keep only the text of a message. The reader of data files would store its images, or open their paths."""
    if not isinstance(message, Mapping):
        return message
    kept = {name: value for name, value in message.items() if name in _MESSAGE_FIELDS}
    if isinstance(kept.get("content"), list):
        kept["content"] = [part for part in kept["content"] if part["type"] not in PART_TYPES]
    return kept


def _iter_parts(messages: Any) -> Iterator[dict[str, Any]]:
    """Yield the typed parts of `messages`, or of the `input` of the Responses API."""
    for item in messages if isinstance(messages, list) else ():
        if "role" in item or item.get("type") in ("function_call", "function_call_output", "reasoning"):
            for name in ("content", "output"):
                yield from item[name] if isinstance(item.get(name), list) else ()
        else:
            yield item
