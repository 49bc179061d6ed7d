"""Keeps an ordinary transformers or peft model that has the weights which a run has trained so far.

A run never works on the user's modules. It changes a twin that shares their memory, so nothing has to be undone after
an error, and the user's model can be saved and sampled from at any time. Sharded runs are the exception: they replace
the weights of the model itself, because no process has room for all of them.
"""

from __future__ import annotations

import copy
import warnings
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Any, cast

import torch
from torch import nn

from fairlead.algorithms.shared.context import RunContext
from fairlead.models import patches
from fairlead.models.architecture import convert_model, count_embeddings, find_score_head
from fairlead.models.fast import attention
from fairlead.models.loading.reward_tokenizer import configure_for_classifier
from fairlead.models.lora.adapters import remove_adapters, save_adapter
from fairlead.models.lora.given import SCORE_WEIGHT, list_adapter_weights
from fairlead.models.lora.plain_peft import hide_bitsandbytes, hide_spurious_warnings
from fairlead.models.patches import Patch
from fairlead.models.precision import choose_training_dtype
from fairlead.models.roles import Models
from fairlead.models.roles.role_layout import stop_recomputing, unwrap_peft
from fairlead.models.saving.save import build_classifier, list_end_tokens, replace_template
from fairlead.models.twin import make_twin
from fairlead.rollout.vllm.local import close_engine
from fairlead.run.inputs.data import PythonInputs
from fairlead.run.loading.own_base import is_only_resized
from fairlead.types import Text
from fairlead.utils import devices

if TYPE_CHECKING:
    from peft import PeftModel
    from transformers import PreTrainedModel, PreTrainedTokenizerBase

    from fairlead.models.architecture import Network


def borrow_model(inputs: PythonInputs, device: torch.device, *, trains_base: bool) -> PreTrainedModel:
    """Move the user's model to ``device``, and return a twin of it without its adapter."""
    assert inputs.model is not None
    convert_model(inputs.model, device)

    if inputs.peft_model is None:
        twin = make_twin(inputs.model)
    else:
        twin = remove_adapters(make_twin(inputs.peft_model))
        for parameter in twin.parameters():
            parameter.requires_grad_(parameter.is_floating_point())
        head = find_score_head(inputs.model)
        if head is not None:  # The run has a head of its own, which starts from the adapter's.
            twin.score.weight = nn.Parameter(head.weight.detach())

    vars(twin).pop("save_pretrained", None)
    dtype = choose_training_dtype(twin.dtype) if trains_base else twin.dtype
    return twin if dtype == twin.dtype else twin.to(dtype)


def freeze_as_given(models: Models, inputs: PythonInputs) -> list[str]:
    """Freeze the weights of the run's adapter and head that the user froze, and return their names."""
    frozen = set() if inputs.adapter is None else set(inputs.adapter.frozen)
    head = find_score_head(inputs.model)
    if not models.is_peft and head is not None and not head.weight.requires_grad:
        frozen.add(SCORE_WEIGHT)
    weights = {name: weight for name, weight in _list_run_weights(models).items() if name in frozen}
    for weight in weights.values():
        weight.requires_grad_(False)
    models.exchanged()
    return list(weights)


@torch.no_grad()
def take_adapter_weights(models: Models, wrapper: PeftModel) -> None:
    """Give the run's adapter the present weights of the user's."""
    weights = _list_run_weights(models)
    for name, weight in list_adapter_weights(wrapper, str(wrapper.active_adapter)).items():
        weights[name].copy_(weight)


def find_wrapper(model: PreTrainedModel) -> Any:
    """Return the peft model of the adapter that a run has put into ``model``, or else the model itself."""
    _remove_inner_wrappers(model)
    save = vars(model).get("save_pretrained")
    is_adapted = isinstance(save, partial) and save.func is _save_with_adapter and _has_peft_layers(model)
    return save.args[1] if save and is_adapted else model


def _remove_inner_wrappers(model: Any) -> None:
    """Notebooks often wrap a peft model again. Its adapter would be saved under names that match no layer."""
    while hasattr(model, "unload") and hasattr(inner := model.base_model.model, "unload"):
        configs = model.peft_config
        model.base_model.model = inner.base_model.model
        model.base_model.model.peft_config = configs


class UserModel:
    """The model that callbacks receive and that a run returns. It is the one that the user passed, if there is one."""

    def __init__(self, stage: RunContext, inputs: PythonInputs) -> None:
        self._stage = stage
        self._inputs = inputs
        self._model: Any = None
        self._links: list[tuple[nn.Parameter, nn.Parameter]] = []
        """Each of the model's trained parameters, with the run's."""

    @property
    def is_linked(self) -> bool:
        """Whether the model follows the run. Until then, it has the weights that it had before."""
        return self._model is not None

    @property
    def is_given(self) -> bool:
        return self._inputs.model is not None

    @property
    def _has_only_shards(self) -> bool:
        return self._stage.ranks.is_sharded and not (self.is_given and self._stage.models.is_peft)

    @torch.no_grad()
    def update(self) -> Network:
        """Return the model with the run's present weights, in evaluation mode."""
        models = self._stage.models
        if self._has_only_shards:
            return models.network
        if not self.is_linked:
            with devices.fork_rng(models.device):
                self._link()
        for users, runs in self._links:
            if self._stage.ranks.is_sharded:  # The user's model is in host memory.
                users.data = runs.data.to("cpu", users.dtype)
            elif users.dtype == runs.dtype:
                users.data = runs.data
            else:  # The run trains this weight in float32, which the layers around it could not read.
                users.data = runs.data.to(users.dtype)
        return self._model.eval()

    @contextmanager
    def allow_saving(self) -> Iterator[None]:
        """Inside `Models.gathered_weights`, let `save_pretrained` of a fully trained model fetch its sharded layers."""
        stage = self._stage
        networks = set() if stage.models.is_peft else {stage.models.network, self._inputs.model} - {None}

        def save(network: Any, *args: Any, **kwargs: Any) -> None:
            with stage.models.shards.map_layers_from_disk(stage.folder):
                type(network).save_pretrained(network, *args, **kwargs)

        with ExitStack() as stack:
            for network in networks:
                vars(network)["save_pretrained"] = partial(save, network)
                stack.callback(vars(network).pop, "save_pretrained")
            yield

    def follow_freezing(self) -> None:
        """Stop or resume training the weights that a callback has frozen or unfrozen."""
        models = self._stage.models
        for users, runs in self._links:
            if users.requires_grad != runs.requires_grad:
                models.set_requires_grad(runs, users.requires_grad)

    def hand_over(self) -> tuple[Network, PreTrainedTokenizerBase]:
        """Return the trained model and its tokenizer. The stage cannot be used afterwards."""
        models = self._stage.models
        model = self.update().eval()
        release(models)
        is_users = self._inputs.tokenizer is not None and models.main != "reward"
        if is_users or self._keeps_tokenizer or self._has_only_shards:
            return model, models.tokenizer
        return model, self._match_tokenizer()

    @property
    def _keeps_tokenizer(self) -> bool:
        """Rows that the user rendered need the tokenizer as it was."""
        return bool(self._inputs.splits) or self._stage.models.is_encoder

    def _link(self) -> None:
        models = self._stage.models
        wrapper = self._inputs.peft_model
        base = self._inputs.model or _copy_plain_base(models)
        run_weights = _list_run_weights(models)

        if wrapper is not None and self._fits(wrapper, run_weights):
            model = wrapper
        else:
            if wrapper is not None:
                remove_adapters(wrapper)
            _follow_added_tokens(base, models.causal)
            model = base
            if models.main in models.heads and not hasattr(base, "score"):
                model = build_classifier(models, run_weights[SCORE_WEIGHT], backbone=base.base_model)
            if models.is_peft:
                model = _add_run_adapter(models, model, wrapper, run_weights.get(SCORE_WEIGHT))

        if models.is_peft:
            model = cast("PeftModel", model)
            weights = list_adapter_weights(model, str(model.active_adapter))
            self._name_base(model)
            vars(base)["peft_config"] = model.peft_config
            base.save_pretrained = partial(_save_with_adapter, base, model)
        else:
            weights = dict(model.named_parameters())
        for name in weights.keys() & run_weights.keys():
            users, runs = weights[name], run_weights[name]
            if runs.requires_grad or models.is_peft:
                users.requires_grad_(runs.requires_grad)
                self._links.append((users, runs))
            if ".lora_" in name:  # peft casts the inputs of these weights, so they can keep the run's precision.
                users.data = runs.data
        self._configure(unwrap_peft(model))
        self._model = model

    def _fits(self, wrapper: PeftModel, run_weights: dict[str, nn.Parameter]) -> bool:
        """Return whether the user's adapter computes what the run's does, once it has the same weights."""
        models = self._stage.models
        if not models.is_peft or count_embeddings(wrapper) != count_embeddings(models.causal):
            return False
        configs: Any = (wrapper.active_peft_config, models.network.peft_config[models.main])
        scalings = {(config.lora_alpha, config.use_rslora) for config in configs}
        shapes = {name: each.shape for name, each in list_adapter_weights(wrapper, str(wrapper.active_adapter)).items()}
        return len(scalings) == 1 and shapes == {name: each.shape for name, each in run_weights.items()}

    def _name_base(self, wrapper: PeftModel) -> None:
        """Make the adapter refer to the weights that it is trained on, from any working directory."""
        models = self._stage.models
        base = models.origin or models.causal.name_or_path
        # peft saves resized embeddings with the adapter, which is then complete on the published base model too.
        if self._inputs.splits and models.origin and is_only_resized(_copy_plain_base(models)):
            base = models.causal.name_or_path
        if base:
            wrapper.active_peft_config.base_model_name_or_path = (
                str(Path(base).absolute()) if Path(base).exists() else base
            )

    def _configure(self, model: PreTrainedModel) -> None:
        """Give the model the cache, and the end or padding tokens of the one that the run saves."""
        models = self._stage.models
        model.config.use_cache = True
        if models.main == "policy" and model.generation_config is not None:
            model.generation_config.eos_token_id = list_end_tokens(models, self._stage.renderer.ends)
        elif models.main == "reward" and not self._keeps_tokenizer:
            # A classifier skips trailing padding, so the end token at which it is trained must not be used for that.
            tokenizer = self._match_tokenizer()
            model.config.get_text_config().pad_token_id = tokenizer.pad_token_id
            models.tokenizer.pad_token = tokenizer.pad_token

    def _match_tokenizer(self) -> Any:
        """Return a tokenizer with the run's template."""
        stage = self._stage
        template = None if isinstance(stage.records[0], Text) else stage.renderer.chat_template
        tokenizer = replace_template(stage.models.tokenizer, template)
        if stage.models.main == "reward":
            tokenizer = copy.deepcopy(tokenizer)
            configure_for_classifier(tokenizer, stage.renderer.eos)
        return tokenizer


def hand_over(stage: RunContext, inputs: PythonInputs) -> tuple[Network, PreTrainedTokenizerBase]:
    """Return the model and the tokenizer of a stage that no `UserModel` has followed."""
    return UserModel(stage, inputs).hand_over()


def release(models: Models) -> None:
    """Free the memory of a run's samplers and gradients. A notebook keeps the run alive in its last traceback."""
    close_engine(models)
    models.restore_attention()
    models.zero_grad()


def _list_run_weights(models: Models) -> dict[str, nn.Parameter]:
    """Return the main role's adapter, or all of its weights, under the names that they have in an ordinary model."""
    if models.is_peft:
        weights = list_adapter_weights(models.network, models.main)
    else:
        weights = dict(models.causal.named_parameters())
    if models.main in models.heads:
        weights[SCORE_WEIGHT] = models.heads["reward"].get_parameter("linear.weight")
    return weights


def _copy_plain_base(models: Models) -> PreTrainedModel:
    """Return a twin of the run's main network, without adapters and fast paths."""
    network = make_twin(models.network)
    patches.remove(network, Patch.KERNEL, Patch.EXPERTS, Patch.TILES)
    base = remove_adapters(network) if models.is_peft else network
    if models.forest:
        attention.install(base, "auto", models.device, packed=False)
    if models.uses_checkpointing:
        stop_recomputing(base)
    return base


def _follow_added_tokens(base: PreTrainedModel, causal: PreTrainedModel) -> None:
    """Give the user's model the rows that `model.add_tokens` has added to the run's embeddings and output head."""
    if count_embeddings(base) == count_embeddings(causal):
        return
    base.resize_token_embeddings(count_embeddings(causal), mean_resizing=False)
    for getter in ("get_input_embeddings", "get_output_embeddings"):
        users, runs = getattr(base, getter)(), getattr(causal, getter)()
        for name, weight in users.named_parameters() if users is not None else ():
            weight.data = getattr(getattr(runs, "original_module", runs), name).data.to(weight.dtype)


@hide_bitsandbytes()
def _add_run_adapter(
    models: Models, base: PreTrainedModel, wrapper: PeftModel | None, score: torch.Tensor | None
) -> PeftModel:
    """Give ``base`` the main role's adapter as peft loads it. The user's ``wrapper`` keeps its identity and name."""
    from peft import PeftModel

    name = "default" if wrapper is None else str(wrapper.active_adapter)
    with TemporaryDirectory() as folder, hide_spurious_warnings():
        warnings.filterwarnings("ignore", module=r"peft\.")  # The run has reported on this adapter already.
        save_adapter(models.network, models.main, Path(folder), score=score)
        model = PeftModel.from_pretrained(base, folder, name, is_trainable=True, torch_device="cpu")
    if wrapper is None:
        return model
    wrapper.__class__ = type(model)
    vars(wrapper).clear()
    vars(wrapper).update(vars(model))
    return wrapper


def _has_peft_layers(model: PreTrainedModel) -> bool:
    return any(hasattr(module, "base_layer") for module in model.modules())


def _save_with_adapter(base: PreTrainedModel, wrapper: PeftModel, *args: Any, **kwargs: Any) -> Any:
    """While a model contains peft's layers, transformers would save its weights under names that it cannot load."""
    if _has_peft_layers(base):
        return wrapper.save_pretrained(*args, **kwargs)
    return type(base).save_pretrained(base, *args, **kwargs)
