"""Tasks with so few words and such short responses that every response can be enumerated.

Each response has a known reward and an exact probability under a model. A response either ends with the end token or
is truncated at the task's length, so its text determines its tokens: a text with fewer words than the length has
ended, and a text of full length was truncated.
"""

from __future__ import annotations

import itertools
import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from fairlead.utils.web import send_request

END = 0
INIT_STD = 0.35
"""The standard deviation of the random weights. Initial log-probabilities then differ by a few nats."""


@dataclass(frozen=True)
class Task:
    words: str
    """The vocabulary. Each letter is one word."""
    length: int
    """The maximum length of a response in tokens, including the end token."""
    prompts: tuple[str, ...]
    """The prompts, which must all have the same number of words."""
    levels: tuple[float, ...] = ()
    """The possible reward values. If empty, rewards are sampled from a normal distribution."""
    seed: int = 0
    layers: int = 1
    """The number of model layers. One layer sees which words precede a token; two also see their order."""
    init_std: float = INIT_STD

    @cached_property
    def responses(self) -> list[tuple[int, ...]]:
        """Every response as token ids."""
        ids = range(1, len(self.words) + 1)
        ended = [(*words, END) for size in range(self.length) for words in itertools.product(ids, repeat=size)]
        return ended + list(itertools.product(ids, repeat=self.length))

    @cached_property
    def texts(self) -> list[str]:
        """Every response as text."""
        return [" ".join(self.words[i - 1] for i in ids if i != END) for ids in self.responses]

    @cached_property
    def lengths(self) -> Tensor:
        """The length of each response in tokens [N]."""
        return torch.tensor([len(ids) for ids in self.responses])

    @cached_property
    def sampled(self) -> Tensor:
        """The mask of the tokens that the policy chooses [N, length]."""
        return torch.arange(self.length) < self.lengths[:, None]

    @cached_property
    def rewards(self) -> Tensor:
        """The reward of each response to each prompt [P, N]."""
        generator = torch.Generator().manual_seed(self.seed)
        shape = (len(self.prompts), len(self.responses))
        if not self.levels:
            return torch.randn(shape, generator=generator, dtype=torch.float64)
        indices = torch.randint(len(self.levels), shape, generator=generator)
        return torch.tensor(self.levels, dtype=torch.float64)[indices]

    @property
    def prompt_length(self) -> int:
        return len(self.prompts[0].split())

    @property
    def max_length(self) -> int:
        return self.prompt_length + self.length

    def at(self, text: str) -> int:
        """Return the index of a response."""
        return self.texts.index(text)

    def reward(self, prompts: Sequence[str], outputs: Sequence[str], **_: object) -> list[float]:
        """Look up the rewards of responses. The signature is that of a reward function."""
        columns = {text: index for index, text in enumerate(self.texts)}
        rows = {prompt: index for index, prompt in enumerate(self.prompts)}
        return [
            float(self.rewards[rows[prompt.strip()], columns[output.strip()]])
            for prompt, output in zip(prompts, outputs, strict=True)
        ]

    # --- the model -------------------------------------------------------------------------------------------------

    def tokenizer(self) -> Any:
        from tokenizers import Tokenizer, models, pre_tokenizers
        from transformers import PreTrainedTokenizerFast

        vocabulary = {"<end>": END} | {word: i for i, word in enumerate(self.words, start=1)}
        backend = Tokenizer(models.WordLevel(vocabulary, unk_token="<end>"))
        backend.pre_tokenizer = pre_tokenizers.WhitespaceSplit()  # pyright: ignore[reportAttributeAccessIssue]
        return PreTrainedTokenizerFast(
            tokenizer_object=backend,
            eos_token="<end>",
            pad_token="<end>",
            model_max_length=self.max_length,
            clean_up_tokenization_spaces=False,
        )

    def model(self, family: str = "llama", seed: int = 0) -> Any:
        """Create a randomly initialised transformers language model with the task's vocabulary."""
        from transformers import AutoConfig, AutoModelForCausalLM

        sizes = {
            "llama": {
                "num_key_value_heads": 2,
                "head_dim": 16,
                "intermediate_size": 64,
                "initializer_range": self.init_std,
            },
            "opt": {"ffn_dim": 64, "word_embed_proj_dim": 32, "dropout": 0.0, "init_std": self.init_std},
        }[family]
        config = AutoConfig.for_model(
            family,
            vocab_size=len(self.words) + 1,
            hidden_size=32,
            num_hidden_layers=self.layers,
            num_attention_heads=2,
            max_position_embeddings=2 * self.max_length,
            tie_word_embeddings=False,
            pad_token_id=END,
            bos_token_id=None,
            eos_token_id=END,
            **sizes,
        )
        state = torch.random.get_rng_state()
        torch.manual_seed(seed)
        try:
            return AutoModelForCausalLM.from_config(config)
        finally:
            torch.random.set_rng_state(state)

    def save(self, folder: Path, **model_options: Any) -> Path:
        """Save the initial model and its tokenizer in the transformers format."""
        self.model(**model_options).save_pretrained(folder)
        self.tokenizer().save_pretrained(folder)
        return folder

    # --- exact probabilities and scores ------------------------------------------------------------------------------

    @torch.no_grad()
    def logprobs(self, folder: Path) -> Tensor:
        """Return the log-probability of every response [P, N] under a saved model, using only transformers and peft."""
        return self.enumerated(_load_model(folder))

    def enumerated(self, model: Any) -> Tensor:
        """Return the log-probability of every response [P, N] under a transformers model. The result is
        differentiable.
        """
        original_attention = model.config._attn_implementation
        model.set_attn_implementation("eager")
        ids = _pad_responses(self.responses, self.length)
        rows = list[Tensor]()
        for prompt in self._prompt_ids():
            input_ids = torch.cat([prompt.expand(len(ids), -1), ids], 1)
            logits = model(input_ids=input_ids, attention_mask=torch.ones_like(input_ids)).logits.double()
            token_logprobs = logits[:, len(prompt) - 1 : -1].log_softmax(-1).gather(2, ids[..., None])[..., 0]
            rows.append(torch.where(self.sampled, token_logprobs, 0.0).sum(1))
        model.set_attn_implementation(original_attention)
        return torch.stack(rows)

    @torch.no_grad()
    def scores(self, folder: Path) -> Tensor:
        """Return a saved reward model's score at the last token of every response [P, N]."""
        from transformers import AutoModelForSequenceClassification

        model = AutoModelForSequenceClassification.from_pretrained(
            folder, dtype=torch.float64, trust_remote_code=False
        ).eval()
        ids = _pad_responses(self.responses, self.length)
        rows: list[Tensor] = []
        for prompt in self._prompt_ids():
            input_ids = torch.cat([prompt.expand(len(ids), -1), ids], 1)
            hidden = model.base_model(input_ids=input_ids, attention_mask=torch.ones_like(input_ids)).last_hidden_state
            last = hidden[torch.arange(len(ids)), len(prompt) + self.lengths - 1]
            rows.append(model.score(last)[:, 0].double())
        return torch.stack(rows)

    def _prompt_ids(self) -> list[Tensor]:
        return [torch.tensor([self.words.index(word) + 1 for word in prompt.split()]) for prompt in self.prompts]


class Partner:
    """An environment that replies to the first turn with the word b if it contains a, and with a otherwise."""

    def reset(self, **_: object) -> None:
        self._has_replied = False

    def __call__(self, text: str) -> str | None:
        if self._has_replied:
            return None
        self._has_replied = True
        return "b" if "a" in text else "a"


def talk_to_partner(row: Mapping[str, Any], base_url: str, api_key: str) -> None:
    """An agent that holds the dialogue with `Partner`. A call beyond the length limit is refused, which ends it."""
    partner = Partner()
    partner.reset()
    messages: list[dict[str, Any]] = []
    text: str | None = row["prompt"]
    while text is not None:
        messages.append({"role": "user", "content": text})
        body = json.dumps({"messages": messages}).encode()
        headers = {"Authorization": f"Bearer {api_key}"}
        reply = send_request(f"{base_url}/chat/completions", body, headers, timeout=600, on_this_machine=True)
        messages.append(json.loads(reply)["choices"][0]["message"])
        text = partner(messages[-1]["content"])


@dataclass(frozen=True)
class Dialogue(Task):
    """A task whose responses are episodes of two turns with `Partner`. ``length`` includes its reply."""

    @cached_property
    def _episodes(self) -> list[tuple[tuple[int, ...], int | None]]:
        """Every episode's tokens, and the position of the reply among them."""
        episodes: list[tuple[tuple[int, ...], int | None]] = []
        for first in Task(self.words, self.length, self.prompts).responses:
            if (room := self.length - len(first) - 1) < 1:
                episodes.append((first, None))
                continue
            reply = 1 + self.words.index("b" if 1 + self.words.index("a") in first else "a")
            episodes += [((*first, reply, *second), len(first)) for second in Task(self.words, room, ()).responses]
        return episodes

    @cached_property
    def responses(self) -> list[tuple[int, ...]]:
        return [ids for ids, _ in self._episodes]

    @cached_property
    def sampled(self) -> Tensor:
        rows = [[i < len(ids) and i != reply for i in range(self.length)] for ids, reply in self._episodes]
        return torch.tensor(rows)

    @cached_property
    def rewards(self) -> Tensor:
        """An episode earns 2 if its second turn begins with the partner's word, and 0.5 if it begins with b."""
        b = 1 + self.words.index("b")
        values = [2.0 * (at is not None and ids[at] == ids[at + 1]) + 0.5 * (ids[0] == b) for ids, at in self._episodes]
        return torch.tensor(values, dtype=torch.float64).expand(len(self.prompts), -1)

    def score(self, prompts: object, completions: object, completion_ids: Sequence[Sequence[int]]) -> list[float]:
        """Look up the rewards of episodes, which all prompts share. The signature is that of a TRL reward function."""
        return [float(self.rewards[0, self.responses.index(tuple(ids))]) for ids in completion_ids]


def _pad_responses(responses: Sequence[tuple[int, ...]], length: int) -> Tensor:
    return torch.tensor([(*ids, *[END] * (length - len(ids))) for ids in responses])


def _load_model(folder: Path) -> Any:
    from transformers import AutoModelForCausalLM

    options: dict[str, Any] = {"dtype": torch.float64, "attn_implementation": "eager"}
    if not (folder / "adapter_config.json").is_file():
        return AutoModelForCausalLM.from_pretrained(folder, **options, trust_remote_code=False).eval()
    from peft import PeftConfig, PeftModel

    name = PeftConfig.from_pretrained(str(folder)).base_model_name_or_path
    base = AutoModelForCausalLM.from_pretrained(str(name), trust_remote_code=False, **options)
    return PeftModel.from_pretrained(base, str(folder)).double().eval()
