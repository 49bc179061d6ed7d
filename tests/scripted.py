"""Builds a tiny chat model whose next phrase depends only on the previous one, with given probabilities."""

import math

import torch
from tokenizers import Tokenizer, decoders, models, pre_tokenizers
from transformers import LlamaConfig, LlamaForCausalLM, PreTrainedTokenizerFast

START = ""
END = "<|end|>"
WIDTH = 64
_TURNS = "{% for m in messages %}<|turn|>{{ m.role }}\nBLOCK{{ m.content }}<|end|>{% endfor %}"
_HEADER = "{% if add_generation_prompt %}{{ '<|turn|>assistant\nOPENING' }}{% endif %}"
_BLOCK = "{% if m.role == 'assistant' %}{{ '<think>\n' + (m.reasoning_content or '') + '\n</think>\n\n' }}{% endif %}"
PLAIN = _TURNS.replace("BLOCK", "") + _HEADER.replace("OPENING", "")
ADDS_BLOCK = _TURNS.replace("BLOCK", _BLOCK) + _HEADER.replace("OPENING", "")
OPENS_BLOCK = _TURNS.replace("BLOCK", _BLOCK) + _HEADER.replace("OPENING", "<think>\n")


def add_calls(template):
    """Return one of the templates above with tools and their calls."""
    calls = "{% for call in m.tool_calls or [] %}<call>{{ call.function | tojson }}</call>{% endfor %}"
    return "{{ tools | tojson if tools }}" + template.replace("{{ m.content }}", "{{ m.content }}" + calls)


def build_tokenizer(template=PLAIN, phrases=()):
    names = ["<pad>", END, *sorted(pre_tokenizers.ByteLevel.alphabet())]
    core = Tokenizer(models.BPE({name: index for index, name in enumerate(names)}, []))
    core.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    core.decoder = decoders.ByteLevel()
    tokenizer = PreTrainedTokenizerFast(tokenizer_object=core, pad_token="<pad>", eos_token=END, chat_template=template)
    tokenizer.add_tokens(["<|turn|>"], special_tokens=True)
    tokenizer.add_tokens(list(phrases))
    return tokenizer


@torch.no_grad()
def save_scripted_model(folder, script, template=PLAIN, context_length=2048):
    """``script`` maps `START` or a phrase to the probabilities of the next one. Any other phrase ends the response."""
    phrases = [
        each for each in dict.fromkeys(each for following in script.values() for each in following) if each != END
    ]
    tokenizer = build_tokenizer(template, phrases)
    sizes = {"hidden_size": WIDTH, "intermediate_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2}
    sizes["max_position_embeddings"] = context_length
    model = LlamaForCausalLM(LlamaConfig(vocab_size=len(tokenizer), eos_token_id=1, pad_token_id=0, **sizes))
    for weight in (model.lm_head.weight, *model.model.layers.parameters()):
        weight.zero_()
    embeddings = model.get_input_embeddings().weight
    embeddings[:] = 1000 * torch.eye(WIDTH)[0]
    for state, phrase in enumerate([START, *phrases]):
        if phrase:
            embeddings[tokenizer.convert_tokens_to_ids(phrase)] = 1000 * torch.eye(WIDTH)[state]
        for following, probability in script.get(phrase, {END: 1}).items():
            logit = 20 + math.log(probability)
            model.lm_head.weight[tokenizer.convert_tokens_to_ids(following), state] = logit / math.sqrt(WIDTH)
    model.save_pretrained(folder)
    tokenizer.save_pretrained(folder)
    return folder


def write_chain(phrases, ending):
    """Return the script in which the phrases follow each other, and then one of the phrases of ``ending``."""
    return dict(zip([START, *phrases], [*({phrase: 1} for phrase in phrases), ending], strict=True))
