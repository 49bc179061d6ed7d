"""Structured output in training: the grammars of replies, and the distribution that the loss is computed for."""

import json
from dataclasses import replace

import pytest
import torch
from tests.census.models import build_tokenizer
from tests.data.rendering.peer_templates import SPECIAL, TEMPLATES
from tests.episodes import ask, build_models, user
from tests.tiny import build_tiny_tokenizer

from fairlead.data.batching.pack import split_by_response, token_batch
from fairlead.data.reading.agent_rows import load_agent_rows
from fairlead.data.rendering.render import Renderer
from fairlead.data.rendering.tool_calls import ToolCall
from fairlead.errors import ConfigError, TrainingError
from fairlead.ops.sampling import unpack_masks
from fairlead.rollout.agents.agent import Agent
from fairlead.rollout.buffer import Experience, concatenate, group_by_prompt, select_support, support_of
from fairlead.rollout.engines.native import NativeSampler
from fairlead.rollout.episodes.sampler import EpisodeSampler
from fairlead.rollout.episodes.toolbox import Toolbox
from fairlead.rollout.episodes.turn_format import TurnFormat
from fairlead.rollout.measure import measure_tokens
from fairlead.rollout.protocol.requests import Structure
from fairlead.rollout.protocol.structure import build_grammar
from fairlead.rollout.sampling.controls import add_masks
from fairlead.rollout.sampling.grammars import GrammarState
from fairlead.rollout.sampling.responses import SampledTokens
from fairlead.types import Prompt, Sampling


@pytest.fixture(scope="module")
def models():
    return build_models()


def ask_for(schema):
    return {"response_format": {"type": "json_schema", "json_schema": {"name": "answer", "schema": schema}}}


def play(models, solve, sampling, num_samples=4):
    engine = NativeSampler(models, Renderer(build_tiny_tokenizer(), template="plain", max_length=200), rows=4)
    toolbox = Toolbox(agent=Agent(solve))
    with toolbox:
        prompts = load_agent_rows([{"prompt": "why?"}])[0]
        return EpisodeSampler(engine, toolbox).generate(prompts, sampling=sampling, key=(0,), num_samples=num_samples)


def compute_logprobs(models, rollouts, temperature=1.0):
    batch = token_batch(group_by_prompt(rollouts, len(rollouts)), packed=True, pad_id=0)
    batch = replace(batch, support=support_of(rollouts))
    return split_by_response(models(batch, frozenset({"logprobs"}), temperature).logprobs, batch)


def test_the_policy_gradient_is_that_of_the_expected_reward_under_the_schema(models):
    """The schema allows a digit after at most two blanks, so all replies and their probabilities can be listed."""
    tokenizer = build_tiny_tokenizer()
    texts = {token: tokenizer.decode([token]) for token in range(len(tokenizer))}
    answers = [blanks + digit for blanks in ("", " ", "\n", "  ", " \n", "\n ", "\n\n") for digit in "123"]

    def solve(row, url, key):
        return float(ask(url, key, [user("why?")], **ask_for({"enum": [1, 2, 3]})).content) ** 2

    sampled = {each.response_ids: each for each in play(models, solve, Sampling(8, temperature=2.0), num_samples=300)}
    rollouts = list(sampled.values())

    def list_replies(ids, probability):
        """Sample as defined: from the plain model's softmax over the tokens that lead to an answer."""
        text = "".join(map(texts.get, ids))
        if text in answers:
            return {(*ids, tokenizer.eos_token_id): (probability, float(text) ** 2)}
        allowed = [token for token, own in texts.items() if any(each.startswith(text + own) for each in answers)]
        with models.plain_attention():
            logits = models.causal(torch.tensor([[*rollouts[0].prompt_ids, *ids]])).logits[0, -1]
        branches = zip(allowed, (logits[allowed] / 2.0).softmax(0), strict=True)
        return {
            key: value for token, p in branches for key, value in list_replies((*ids, token), probability * p).items()
        }

    replies = list_replies((), 1.0)
    assert sampled.keys() == replies.keys()
    probabilities = torch.stack([replies[ids][0] for ids in sampled]).detach()
    behaviour = torch.tensor([sum(each.behaviour_logprobs) for each in rollouts], dtype=torch.float64)
    torch.testing.assert_close(behaviour.exp(), probabilities)

    weights = list(models.trainable.values())
    expected = torch.autograd.grad(sum(probability * reward for probability, reward in replies.values()), weights)
    logprobs = torch.stack([row.sum() for row in compute_logprobs(models, rollouts, 2.0)])
    scores = torch.tensor([each.episode.score for each in rollouts])
    torch.testing.assert_close(torch.autograd.grad((probabilities * scores * logprobs).sum(), weights), expected)


def mix_turns(row, url, key):
    messages = [user("why?")]
    messages += [ask(url, key, messages, max_tokens=5), user("a number")]
    messages += [ask(url, key, messages, **ask_for({"type": "boolean"})), user("a text")]
    assert json.loads(messages[-2].content) in (True, False)
    assert len(json.loads(ask(url, key, messages, **ask_for({"type": "string", "maxLength": 4})).content)) <= 4


@pytest.mark.parametrize("options", [{}, {"top_k": 20}, {"top_p": 0.7, "min_new_tokens": 12}], ids=str)
def test_turns_with_and_without_a_schema_are_trained_on_as_they_were_sampled(models, options):
    rollouts = play(models, mix_turns, Sampling(150, **options))
    assert {each.episode.ending for each in rollouts} == {"answered"}
    for rollout, row in zip(rollouts, compute_logprobs(models, rollouts), strict=True):
        assert rollout.behaviour_logprobs == pytest.approx(row.tolist(), abs=1e-6)
        assert not any(rollout.masks[:5]) and all(rollout.masks[5:])


def test_masks_are_stored_once_and_survive_files_ranks_and_batches(models):
    constrained = play(models, mix_turns, Sampling(150))
    plain = play(models, lambda row, url, key: ask(url, key, [user("why?")]).refusal, Sampling(5))

    def store(rollouts):
        flags = torch.ones(4, dtype=torch.bool)
        experience = Experience(group_by_prompt(rollouts, 4), {}, flags.float(), flags, support=support_of(rollouts))
        return Experience.from_tensors(experience.tensors())

    joined = concatenate([store(plain), store(constrained), store(constrained)])
    assert len(joined.support.masks) == len({mask for each in constrained for mask in each.masks if mask})
    assert joined.support_of([0, 1]).masks is None

    selected = joined.support_of([9, 0])
    masks = [selected.masks[index].numpy().tobytes() if index >= 0 else b"" for index in selected.mask_ids]
    assert masks == [*constrained[1].masks, *[b""] * len(plain[0].response_ids)]


def test_equal_replies_under_different_schemas_keep_their_own_probabilities(models):
    schemas = [{"const": 1}, {"enum": [1, 2]}] * 20

    def solve(row, url, key):
        ask(url, key, [user("a")], **ask_for(schemas.pop()))

    rollouts = play(models, solve, Sampling(8), num_samples=40)
    assert len({each.response_ids for each in rollouts}) < len({(each.response_ids, each.masks) for each in rollouts})

    support, lengths = support_of(rollouts), [len(each.response_ids) for each in rollouts]
    options = {"temperature": 1.0, "budget": 1000, "support_of": lambda rows: select_support(support, lengths, rows)}
    measured = measure_tokens(models, group_by_prompt(rollouts, 40), **options).behaviour_logprobs
    for rollout, row in zip(rollouts, measured, strict=True):
        assert rollout.behaviour_logprobs == pytest.approx(row.tolist(), abs=1e-5)


def test_the_masks_of_another_engine_are_computed_from_its_tokens_and_checked(models):
    schema = {"type": "string", "maxLength": 4}
    (rollout,) = play(
        models, lambda row, url, key: ask(url, key, [user("a")], **ask_for(schema)).refusal, Sampling(30), 1
    )
    format = TurnFormat(Renderer(build_tiny_tokenizer(), template="plain", max_length=200), ())
    grammar = build_grammar(Structure(schema, (), False, True), format, "")
    assert tuple(add_masks(SampledTokens(list(rollout.response_ids)), grammar).masks) == rollout.masks
    with pytest.raises(TrainingError, match="at position 0, which the agent's schema does not allow"):
        add_masks(SampledTokens([format.renderer.eos]), grammar)


# --- forced calls -----------------------------------------------------------------------------------------------------

PROPERTIES = {
    "code": {"type": "string"},
    "unit": {"type": "string", "enum": ["m", "度"]},
    "count": {"type": "integer", "minimum": 1, "maximum": 9},
    "rows": {"type": "array", "items": {"$ref": "#/$defs/row"}, "maxItems": 2},
    "exact": {"type": "boolean"},
}
DESCRIBED = {key: value | {"description": "."} for key, value in PROPERTIES.items()}
PARAMETERS = {"type": "object", "properties": DESCRIBED, "required": ["unit"], "$defs": {"row": {"enum": [3, 4]}}}
TOOLS = tuple(
    {"type": "function", "function": {"name": name, "description": ".", "parameters": parameters}}
    for name, parameters in (("run", PARAMETERS), ("clock", {"type": "object", "properties": {}}))
)
VALID = [
    ToolCall("run", {"code": "f(a, b=1) {é}", "count": 2, "rows": [3], "exact": False, "unit": "度"}),
    ToolCall("run", {"unit": "m"}),
    ToolCall("clock", {}),
]
INVALID = [ToolCall("run", {"unit": "km"}), ToolCall("run", {"code": "a"}), ToolCall("other", {})]
KEYS = "{% for k, v in c.arguments.items() %}"
MARKUPS = {
    "object": "<call>{{ c | tojson }}</call>",
    "named": "<call {{ c.name }}>\n```json\n{{ c.arguments | tojson }}\n```</call>",
    "tags": "<fn={{ c.name }}>" + KEYS + "<p={{ k }}>{{ v if v is string else v | tojson }}</p>{% endfor %}</fn>",
    "python": "<call>{{ c.name }}(" + KEYS + "{{ k }}={{ v | tojson }}{{ ', ' * (not loop.last) }}{% endfor %})</call>",
}


def check_forced_calls(renderer):
    """The grammar accepts valid calls as the template writes them, and whatever it accepts is parsed as valid."""
    format = TurnFormat(renderer, TOOLS)
    prompt = Prompt("Which?", tools=TOOLS)
    grammar = build_grammar(Structure(None, TOOLS, True, False), format, renderer.prompt_text(prompt))

    def accepts(call):
        arguments = {key: call.arguments[key] for key in PROPERTIES if key in call.arguments}
        field = ToolCall(call.name, arguments).as_message_field("call00001")
        (ids,) = renderer.response_ids([(prompt, {"role": "assistant", "content": "", "tool_calls": [field]})])
        end = next(index for index, token in enumerate(ids) if token in renderer.ends)
        return grammar.start.deep_copy().validate_tokens(list(ids[: end + 1])) == end + 1

    assert list(map(accepts, VALID + INVALID)) == [True] * len(VALID) + [False] * len(INVALID), grammar.source

    generator = torch.Generator().manual_seed(0)
    size = len(renderer.tokenizer)
    is_closing = [any(mark in renderer.tokenizer.decode([token]) for mark in '"<>/}') for token in range(size)]
    num_finished = 0
    for _ in range(12):
        state, ids = GrammarState(grammar), []
        while len(ids) < 400 and not (ids and ids[-1] in renderer.ends):
            mask = unpack_masks(torch.frombuffer(bytearray(state.compute_mask()), dtype=torch.uint8), size)
            ids.append(int(torch.multinomial(mask * (1.0 + 20 * torch.tensor(is_closing)), 1, generator=generator)))
            state.advance(ids[-1])
        if ids[-1] in renderer.ends:
            num_finished += 1
            _, calls = format.read_turn(prompt, ids, True)
            assert calls, renderer.tokenizer.decode(ids)
            assert all(call == VALID[2] or call.arguments["unit"] in ("m", "度") for call in calls)
    assert num_finished


@pytest.mark.parametrize("specials", [[], ["<call>", "</call>", "</p>"]], ids=["text", "special tokens"])
@pytest.mark.parametrize("markup", MARKUPS.values(), ids=MARKUPS)
def test_a_forced_call_follows_the_markup_of_the_template(markup, specials):
    tokenizer = build_tiny_tokenizer()
    tokenizer.add_tokens(specials)
    calls = "{% for t in m.tool_calls or [] %}{% set c = t.function %}" + markup + "{% endfor %}"
    tokenizer.chat_template = (
        "{{ tools | tojson if tools }}{% for m in messages %}{{ m.role }}:{{ m.content }}" + calls + "{{ eos_token }}"
        "{% endfor %}{{ 'assistant:' if add_generation_prompt }}"
    )
    check_forced_calls(Renderer(tokenizer, max_length=4096))


@pytest.mark.slow
@pytest.mark.parametrize(
    "path", [path for path in TEMPLATES if "training" not in path.stem], ids=lambda path: path.stem
)
def test_a_call_can_be_forced_in_every_published_template_with_tools(path):
    source = path.read_text("utf-8")
    tokenizer = build_tokenizer(source, sorted(set(SPECIAL.findall(source))), ["<think>", "</think>"], "<eos>")
    renderer = Renderer(tokenizer, max_length=4096)
    try:
        TurnFormat(renderer, TOOLS)
    except ConfigError:
        pytest.skip("the template has no tools")
    check_forced_calls(renderer)
