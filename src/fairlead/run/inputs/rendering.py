"""Chooses the template of a stage, explains the choice, and creates the renderer for its records."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from itertools import islice
from typing import TYPE_CHECKING, Any

from fairlead.config import Recipe
from fairlead.config.schema import SYSTEM_PROMPT_KEY
from fairlead.data.rendering.jinja import find_template_arguments, with_system_prompt
from fairlead.data.rendering.render import Renderer
from fairlead.data.rendering.rendered import RenderedPrompts
from fairlead.data.rendering.templates import TEMPLATES
from fairlead.data.rendering.text_pair import create_renderer
from fairlead.data.sources import clip
from fairlead.data.storage.cache import find_data_cache
from fairlead.data.storage.mapped import MappedStore
from fairlead.errors import ConfigError
from fairlead.images.markers import MARKER
from fairlead.images.processor import SIZE_KEY
from fairlead.types import PAIR_TEMPLATE, Record, Text
from fairlead.utils import messages

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase


def choose_template(
    recipe: Recipe, tokenizer: PreTrainedTokenizerBase, trained: str | None, records: Iterable[Record] = ()
) -> str:
    """Return the name of the stage's template. ``trained`` is the one that the base model was trained with, if
    known.
    """
    if recipe.data.template != "auto" and trained != PAIR_TEMPLATE:
        return recipe.data.template
    if trained not in (None, "plain"):
        return trained
    if trained is None and getattr(tokenizer, "chat_template", None):
        return "chat"
    return "hh" if recipe.data.system_prompt or any(map(_is_conversation, islice(records, 1000))) else "plain"


def _is_conversation(record: Record) -> bool:
    return not isinstance(record, Text) and not isinstance(record.prompt, str) and len(record.prompt) > 1


def describe_template(
    recipe: Recipe, tokenizer: PreTrainedTokenizerBase, trained: str | None, template: str
) -> Iterator[str]:
    """Yield a line that names the run's template and its origin, and a warning if the model expects another one."""
    if template == PAIR_TEMPLATE:
        yield "template: pair (an encoder reads prompt and response as a text pair; data.template does not apply)"
        return
    own = "chat" if getattr(tokenizer, "chat_template", None) else None
    model = recipe.model.path or "the model"
    origins = {trained: f"{model} was trained with it", own: "the tokenizer's own"}
    if recipe.data.template == "auto":
        origin = origins.get(template, "the model has no template of its own; set data.template to choose another")
        line = f"template: {template} ({origin})"
        yield messages.RoutineText(line) if template in origins else line
        return
    yield f"template: {template} (data.template)"
    expected = trained or own
    if expected not in (None, template):
        yield messages.WarningText(
            f"warning: data.template={template}, but {model} expects {expected} ({origins[expected]}); "
            "set data.template=auto to use that"
        )


def build_renderer(
    recipe: Recipe, tokenizer: PreTrainedTokenizerBase, trained: str | None, records: Iterable[Record] = ()
) -> Renderer:
    """Create the renderer for a stage's records. `choose_template` describes ``trained``."""
    new_tokens = recipe.common.max_new_tokens
    max_prompt = recipe.data.max_prompt_length
    if max_prompt is None and new_tokens is not None:
        max_prompt = recipe.data.max_length - new_tokens
        if max_prompt < 1:
            raise ConfigError(
                f"data.max_length={recipe.data.max_length} leaves no room for a prompt and {new_tokens} new tokens",
                hint="raise data.max_length or lower max_new_tokens",
            )
    if recipe.data.image_size is not None:
        tokenizer.init_kwargs[SIZE_KEY] = recipe.data.image_size
    if recipe.data.system_prompt is not None:
        set_system_prompt(tokenizer, recipe.data.system_prompt)

    template = choose_template(recipe, tokenizer, trained, records)
    if template in TEMPLATES and (
        marks := [each for each in recipe.model.add_tokens if each in TEMPLATES[template].marks]
    ):
        tokenizer.add_tokens(marks, special_tokens=True)  # They were added as text.
    renderer = create_renderer(
        tokenizer,
        template=template,
        max_length=recipe.data.max_length,
        max_prompt_length=max_prompt,
        loss_on=recipe.data.loss_on,
        train_on_empty_reasoning=recipe.data.train_on_empty_reasoning,
        cut_conversations=recipe.data.cut_conversations,
        chat_template_kwargs=recipe.data.chat_template_kwargs,
    )
    renderer.truncates_prompts = recipe.data.truncate_prompts
    return renderer


def set_system_prompt(tokenizer: PreTrainedTokenizerBase, text: str) -> None:
    """Make ``text`` the system message of the prompts that have none. It is saved with the tokenizer."""
    tokenizer.init_kwargs[SYSTEM_PROMPT_KEY] = text
    if isinstance(tokenizer.chat_template, str):
        tokenizer.chat_template = with_system_prompt(tokenizer.chat_template, "")


def find_shared_system_prompt(records: Iterable[Record]) -> str | None:
    """Return the system message that all records have. The trained model has never answered without it."""
    shared = None
    for record in records:
        turns = () if isinstance(record, Text) or isinstance(record.prompt, str) else record.prompt
        text = turns[0]["content"] if turns and turns[0]["role"] == "system" else None
        if not text or shared not in (None, text):
            return None
        shared = text
    return None if shared is None or MARKER.search(shared) else shared


def warn_of_unread_arguments(renderer: Renderer, records: Sequence[Record]) -> Iterator[str]:
    prompts = (record.prompt for record in islice(records, 1000) if not isinstance(record, Text))
    first_turns = (prompt[0] for prompt in prompts if prompt and not isinstance(prompt, str))
    names = {name for turn in first_turns for name in turn.get("chat_template_kwargs", ())}
    if names and (unread := sorted(names - find_template_arguments(renderer.chat_template))):
        yield f"warning: the rows' chat_template_kwargs have {', '.join(unread)}, which the template does not read"


def restore_rendered_prompts(
    recipe: Recipe, tokenizer: PreTrainedTokenizerBase, records: Sequence[Any]
) -> Sequence[Any]:
    """Return the records with messages in place of prompts that are already in the tokenizer's chat template."""
    if not getattr(tokenizer, "chat_template", None):
        return records
    prompts = RenderedPrompts(tokenizer)
    rendered = next(filter(prompts.is_rendered, islice(records, 1000)), None)
    if rendered is None:
        return records
    if recipe.data.template == "plain":
        raise ConfigError(
            "data.template=plain would replace the chat template of the saved model, although the prompts are in "
            f"that template: {clip(rendered.prompt)}",
            hint="set data.template=auto, which reads such prompts without applying the template a second time",
        )
    return MappedStore[Any](find_data_cache(recipe.data.cache)).collect(map(prompts.restore, records))
