"""The commands that use a trained model: chat with it, compare it, serve it, merge it and share it."""

from __future__ import annotations

import sys
from dataclasses import asdict
from pathlib import Path
from typing import Annotated

import typer

from fairlead.apps.cli.output import (
    AsJson,
    Device,
    JudgeModel,
    JudgePrompt,
    MaxNewTokens,
    NumPrompts,
    Seed,
    Temperature,
    print_result,
    split_settings,
)
from fairlead.errors import ConfigError
from fairlead.run.start import import_transformers

Policy = Annotated[str, typer.Argument(help="A finished run, a model folder, a GGUF file or a Hub ID.")]
Host = Annotated[str, typer.Option(help="Address to listen on.")]
Port = Annotated[int, typer.Option(min=1, max=65535, help="Port to listen on.")]


def chat(
    model: Policy,
    settings: Annotated[
        list[str] | None,
        typer.Argument(metavar="KEY=VALUE", help="Settings: temperature, top_p, top_k, max_new_tokens and seed."),
    ] = None,
    against: Annotated[str | None, typer.Option(help="A second model, whose responses are shown side by side.")] = None,
    reward: Annotated[str | None, typer.Option(help="A reward run or rule:NAME that scores each response.")] = None,
    system: Annotated[str | None, typer.Option(help="System prompt.")] = None,
    device: Device = "auto",
    tool: Annotated[
        list[str] | None,
        typer.Option(
            "--tools", "--tool", metavar="MODULE:FUNCTION", help="A tool that the model may call. May be repeated."
        ),
    ] = None,
) -> None:
    """Chat with a model in the terminal.

    Type /help in the chat to list its commands.
    """
    import_transformers()
    from fairlead.config.files import parse_override
    from fairlead.inference.chat import chat as run

    overrides = dict(map(parse_override, settings or []))
    run(model, against=against, reward=reward, system=system, settings=overrides, device=device, tools=tool or ())


def serve(
    model: Policy,
    options: Annotated[
        list[str] | None, typer.Argument(metavar="[-- OPTIONS]", help="Options to pass to `vllm serve`, after --.")
    ] = None,
    host: Host = "127.0.0.1",
    port: Port = 8000,
    key: Annotated[
        str | None, typer.Option(help="The API key that clients must send. Prefer setting FAIRLEAD_API_KEY.")
    ] = None,
    engine: Annotated[
        str, typer.Option(help="vllm, transformers (with Fairlead's sampler), or auto (vllm if it is installed).")
    ] = "auto",
) -> None:
    """Serve a model through an OpenAI-compatible API.

    By default, the server is reachable only from this machine.
    """
    from fairlead.inference.serving import serve as run

    run(model, host=host, port=port, key=key, engine=engine, options=options or ())


def studio(
    folder: Annotated[Path, typer.Argument(help="The folder that contains the runs.")] = Path("runs"),
    host: Host = "127.0.0.1",
    port: Port = 8321,
    no_browser: Annotated[bool, typer.Option("--no-browser", help="Print the URL without opening a browser.")] = False,
) -> None:
    """Open a web app to follow runs, chat and label responses."""
    from fairlead.apps.studio import studio as run

    run(folder, host=host, port=port, opens_browser=not no_browser)


def export(
    model: Policy,
    to: Annotated[str, typer.Option(help="Target: gguf, or ollama to add a Modelfile.")],
    kind: Annotated[
        str,
        typer.Option(
            "--type", help="Weight type: f32, f16, bf16 or q8_0. Others, such as q4_k_m, need llama-quantize."
        ),
    ] = "f16",
    out: Annotated[Path | None, typer.Option(help="Output folder. Default: exports/NAME.")] = None,
    as_json: AsJson = False,
) -> None:
    """Export a model to GGUF for llama.cpp and Ollama.

    If llama.cpp is installed, the file's outputs are checked against those of the original model.
    """
    import_transformers()
    from fairlead.inference.export import describe
    from fairlead.inference.export import export as run

    result = run(model, to, type=kind, out=out)
    print_result(result, as_json, describe(result))


def compare(
    context: typer.Context,
    models: Annotated[
        list[str],
        typer.Argument(
            help="Runs, model folders, GGUF files or Hub IDs. One run is compared with its starting model. KEY=VALUE "
            "overrides a setting of the run, such as data.columns, data.system_prompt or train.metric."
        ),
    ],
    prompts: Annotated[
        str | None,
        typer.Option(help="A file of prompts in any supported format, or a prepared folder. Only --vote needs none."),
    ] = None,
    vote: Annotated[
        bool,
        typer.Option(
            "--vote",
            help="Vote blindly between one run and its starting model, and add the result to its verdict. By default, "
            "the responses are greedy, are to held-out prompts, and have the run's length limit or 256 tokens.",
        ),
    ] = False,
    judge: Annotated[
        str | None, typer.Option(metavar="URL", help="URL of a language model that picks the better response.")
    ] = None,
    judge_model: JudgeModel = None,
    judge_prompt: JudgePrompt = None,
    reward: Annotated[str | None, typer.Option(help="A reward run or rule:NAME to use instead of a judge.")] = None,
    num_prompts: NumPrompts = 64,
    max_new_tokens: MaxNewTokens = None,
    temperature: Temperature = None,
    top_p: Annotated[float, typer.Option(help="Probability mass for nucleus sampling.")] = 1.0,
    seed: Seed = 0,
    out: Annotated[Path | None, typer.Option(help="Output folder. Default: runs/compared.")] = None,
    as_json: AsJson = False,
    device: Device = "auto",
) -> None:
    """Compare the responses of several models side by side.

    With --judge, --reward or the run's train.metric, win rates are reported too. The comparison is also written as an
    HTML page.
    """
    models, settings = split_settings(models)
    if vote:
        _vote(context, models, settings, device, as_json)
        return
    if prompts is None:
        raise ConfigError("compare has no prompts", hint="add --prompts FILE, or --vote to judge held-out prompts")

    import_transformers()
    from fairlead.evaluation.compare import compare as run
    from fairlead.evaluation.show import print_comparison
    from fairlead.rollout.pairwise_judge import Judge

    comparison = run(
        models,
        prompts,
        settings,
        judge=None if judge is None else Judge(judge, model=judge_model, question=judge_prompt),
        reward=reward,
        num_prompts=num_prompts,
        max_new_tokens=max_new_tokens,
        temperature=temperature,
        top_p=top_p,
        seed=seed,
        device=device,
        out=out,
    )
    if as_json:
        print_result(comparison.as_dict(), True, "")
        return
    print_comparison(comparison)
    print(comparison.folder / "comparison.html", file=sys.stderr)


def _vote(context: typer.Context, models: list[str], settings: list[str], device: str, as_json: bool) -> None:
    from fairlead.apps.voting.terminal import collect_votes, format_outcome

    # Votes have defaults of their own, so only the options that the user has typed count.
    options = {
        name: value
        for name, value in context.params.items()
        if name not in ("models", "vote", "device", "as_json")
        and (source := context.get_parameter_source(name))
        and source.name == "COMMANDLINE"
    }
    options |= {"settings": settings} if settings else {}
    for name in ("judge", "judge_model", "judge_prompt", "reward", "out"):
        if name in options:
            raise ConfigError(f"--{name.replace('_', '-')} does not apply to --vote", hint="remove one of them")
    if len(models) != 1:
        raise ConfigError(
            f"--vote compares one run with its starting model, but got {', '.join(models)}",
            hint="pass one run; to vote between any two models, create a task in `fairlead studio`",
        )

    run = Path(models[0])
    ballot = collect_votes(run, options, device)
    votes = None if ballot.remaining else asdict(ballot.count_votes())
    print_result({"num_votes": len(ballot.voted), "votes": votes}, as_json, format_outcome(run, ballot))


def merge(
    run: Annotated[str, typer.Argument(help="A finished run, an adapter folder, or the Hub ID of an adapter.")],
    out: Annotated[Path, typer.Option(help="Output folder.")],
    dtype: Annotated[
        str | None, typer.Option(help="Weight dtype: float32, float16 or bfloat16. Default: that of the base model.")
    ] = None,
    device: Annotated[str, typer.Option(help="Device to merge and verify on: cpu or cuda.")] = "cpu",
    into: Annotated[
        str,
        typer.Option(help="If the base was quantised in training, the weights to merge into: quantised or original."),
    ] = "quantised",
    as_json: AsJson = False,
) -> None:
    """Merge a LoRA adapter into its base model.

    The merged model is written only if its outputs match those of the adapter.
    """
    import_transformers()
    from fairlead.models.merge import describe
    from fairlead.models.merge import merge as run_merge

    result = run_merge(run, out, dtype=dtype, device=device, into=into)
    print_result(result, as_json, f"{out}: {describe(result)}")


def push(
    folder: Annotated[Path, typer.Argument(help="A finished run, or a folder written by merge or export.")],
    repo_id: Annotated[str, typer.Argument(help="The repository on the Hub, as OWNER/NAME.")],
    private: Annotated[
        bool | None,
        typer.Option(
            "--private/--public",
            help="Upload only to a private repository. A new one is private anyway, unless you pass --public.",
        ),
    ] = None,
    as_json: AsJson = False,
) -> None:
    """Upload a model to the Hugging Face Hub.

    No other command uploads a model. If the upload is interrupted, run the command again to resume.
    """
    from fairlead.models.saving.push import push as run_push

    url = run_push(folder, repo_id, private=private)
    print_result({"address": url}, as_json, url)
