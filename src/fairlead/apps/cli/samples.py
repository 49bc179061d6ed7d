"""The commands that generate, score, select and label responses, and that evaluate and report on models."""

from __future__ import annotations

import json
import sys
from pathlib import Path
from typing import Annotated, Any, Literal

import typer

from fairlead.apps.cli.output import (
    AsJson,
    Device,
    JudgeModel,
    JudgePrompt,
    MaxNewTokens,
    NumPrompts,
    RunFolder,
    Seed,
    Settings,
    Temperature,
    print_result,
    split_settings,
)
from fairlead.run.start import import_transformers

Demonstrations = Annotated[
    str | None,
    typer.Option(
        help="Demonstrations for perplexity, or to probe a reward model on if there are no pairs. Default: the "
        "responses in --prompts."
    ),
]
Rewards = Annotated[
    list[str] | None,
    typer.Option(
        "--reward",
        "--score",
        metavar="[NAME=]RUN",
        help="A reward run or module:function that scores the responses. May be repeated. Default: the run's "
        "train.metric.",
    ),
]
Reference = Annotated[
    str,
    typer.Option(
        help="The model to compare with: a run, a folder, a Hub ID, `beginning` (the model that training started "
        "from) or `none`."
    ),
]
Tools = Annotated[
    list[str] | None,
    typer.Option(
        "--tools", "--tool", metavar="MODULE:FUNCTION", help="A tool that the models may call. May be repeated."
    ),
]
EnvironmentFactory = Annotated[
    str | None,
    typer.Option(
        "--environment-factory",
        "--environment",
        metavar="MODULE:CLASS",
        help="An environment in which the models play episodes.",
    ),
]


def generate(
    run: Annotated[str, typer.Argument(help="A finished run, a model folder or a Hub ID.")],
    prompts: Annotated[str, typer.Argument(help="A file of prompts in any supported format, or a prepared folder.")],
    out: Annotated[Path, typer.Option(help="Output file (.jsonl).")],
    settings: Settings = None,
    samples: Annotated[
        int | None, typer.Option("--num-samples", "--samples", help="Number of responses per prompt.")
    ] = None,
    best_of: Annotated[
        int | None, typer.Option(help="Sample this many responses per prompt, and keep the best according to --reward.")
    ] = None,
    reward: Annotated[str | None, typer.Option(help="A reward run, rule:NAME or module:function.")] = None,
    as_json: AsJson = False,
) -> None:
    """Sample responses to prompts and write them to a file.

    The file has one row per response. If the command is interrupted, run it again to resume.
    """
    import_transformers()
    from fairlead.config.files import parse_override
    from fairlead.inference.samples.generate import describe
    from fairlead.inference.samples.generate import generate as run_generate

    options = {"num_samples": samples, "best_of": best_of, "reward": reward}
    overrides = dict(map(parse_override, settings or []))
    overrides |= {name: value for name, value in options.items() if value is not None}
    result = run_generate(run, prompts, overrides, out=out)
    print_result(result, as_json, f"{out}: {describe(result)}")


def score(
    run: Annotated[str, typer.Argument(help="A reward run. Samples can be scored by any kind of reward.")],
    file: Annotated[str, typer.Argument(help="Samples, demonstrations, pairs, labelled responses or rankings.")],
    settings: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="KEY=VALUE",
            help="Settings: data.format, data.columns, data.limit and model.device; for samples, clean and discard.",
        ),
    ] = None,
    out: Annotated[Path | None, typer.Option(help="Output file (.jsonl). Default: stdout.")] = None,
    min_score: Annotated[float | None, typer.Option(help="Keep only the rows with at least this score.")] = None,
    top_share: Annotated[
        float | None, typer.Option(help="Keep only this fraction of the rows, those with the highest scores.")
    ] = None,
    as_json: AsJson = False,
) -> None:
    """Score the responses in a file with a reward."""
    import_transformers()
    from fairlead.inference.samples.score import describe, score_file

    result = score_file(run, file, settings or [], out=out, min_score=min_score, top_share=top_share)
    if as_json or out is not None:
        print_result(result, as_json, f"{out}: {describe(result)}")
        return
    for row in result["rows"]:
        print(json.dumps(row, default=str))
    print(describe(result), file=sys.stderr)


def select(
    scored: Annotated[Path, typer.Argument(help="Samples scored by `fairlead score`.")],
    out: Annotated[Path, typer.Option(help="Output file (.jsonl).")],
    settings: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="KEY=VALUE", help="Settings: collect, keep, share, pairs, kl_coef, discard and max_empty."
        ),
    ] = None,
    as_json: AsJson = False,
) -> None:
    """Keep the best scored samples as training data.

    Discarded samples are written to NAME.discarded.jsonl, each with the reason.
    """
    from fairlead.inference.samples.select import describe, select_file

    result = select_file(scored, settings or [], out=out)
    print_result(result, as_json, f"{out}: {describe(result)}")


def label(
    file: Annotated[Path, typer.Argument(help="Samples from `fairlead generate`, or prompts with two responses.")],
    judge: Annotated[str, typer.Option(metavar="URL", help="URL of the judge's OpenAI-compatible API.")],
    out: Annotated[Path, typer.Option(help="Output file (.jsonl).")],
    rubric: Annotated[str | None, typer.Option(help="What makes a response better, as text or as a file.")] = None,
    judge_model: JudgeModel = None,
    as_json: AsJson = False,
) -> None:
    """Label preference pairs with a language model as the judge."""
    from fairlead.inference.samples.label import label as run

    result = run(file, judge=judge, out=out, rubric=rubric, judge_model=judge_model)
    dropped = "".join(f"; dropped {count}: {reason}" for reason, count in result["dropped"].items())
    print_result(result, as_json, f"{out}: {result['pairs']} model-labelled pairs{dropped}")


def evaluate(
    runs: Annotated[
        list[str],
        typer.Argument(
            help="Finished runs, model folders, GGUF files or Hub IDs. KEY=VALUE overrides a setting of the run, such "
            "as data.columns, data.system_prompt or train.metric."
        ),
    ],
    prompts: Annotated[
        str | None,
        typer.Option(help="A file of prompts or a prepared folder. Default: the run's held-out data."),
    ] = None,
    pairs: Annotated[list[str] | None, typer.Option(help="A file of preference pairs. May be repeated.")] = None,
    demonstrations: Demonstrations = None,
    reward: Rewards = None,
    reference: Reference = "beginning",
    num_samples: Annotated[int, typer.Option(help="Number of responses per prompt.")] = 1,
    num_prompts: NumPrompts = 64,
    max_new_tokens: MaxNewTokens = None,
    temperature: Temperature = None,
    seed: Seed = 0,
    judge: Annotated[
        str | None,
        typer.Option(metavar="URL", help="URL of a language model that compares the responses with the reference's."),
    ] = None,
    judge_model: JudgeModel = None,
    judge_prompt: JudgePrompt = None,
    tasks: Annotated[
        list[str] | None, typer.Option(help="An lm-evaluation-harness task or its YAML file. May be repeated.")
    ] = None,
    task_limit: Annotated[int | None, typer.Option(min=1, help="Number of examples per task. Default: all.")] = None,
    best_of: Annotated[
        int | None, typer.Option(help="Also measure best-of-N sampling from the reference, using the first reward.")
    ] = None,
    out: Annotated[
        Path | None, typer.Option(help="Folder for the results of models that are not runs. Default: runs/evaluated.")
    ] = None,
    as_json: AsJson = False,
    generation_batch_size: Annotated[int, typer.Option(min=1, help="Number of responses sampled per batch.")] = 64,
    engine: Annotated[
        Literal["native", "generate", "vllm"], typer.Option(help="What samples the responses.")
    ] = "native",
    device: Device = "auto",
    label: Annotated[
        str | None,
        typer.Option(help="The label to use as the score, for a classifier or reward model that has several."),
    ] = None,
    tool: Tools = None,
    environment: EnvironmentFactory = None,
    agent: Annotated[str | None, typer.Option(metavar="MODULE:FUNCTION", help="An agent that plays each row.")] = None,
    max_turns: Annotated[int | None, typer.Option(min=1, help="The most turns of a model in an episode.")] = None,
    lower_is_better: Annotated[
        list[str] | None, typer.Option(metavar="NAME", help="A reward that measures something bad. May be repeated.")
    ] = None,
) -> None:
    """Evaluate models on held-out data, and probe reward models.

    Each metric has a 95 % interval. The results are written to the folder evaluation/ of each run.
    """
    import_transformers()
    from fairlead.evaluation import evaluate as run
    from fairlead.rollout.pairwise_judge import Judge

    runs, settings = split_settings(runs)
    result = run(
        runs,
        settings,
        prompts=prompts,
        pairs=pairs or None,
        demonstrations=demonstrations,
        scores=_parse_rewards(reward or []),
        reference=None if reference == "none" else reference,
        num_samples=num_samples,
        num_prompts=num_prompts,
        max_new_tokens=max_new_tokens,
        temperature=temperature,
        seed=seed,
        best_of=best_of,
        lower_is_better=lower_is_better or (),
        judge=None if judge is None else Judge(judge, model=judge_model, question=judge_prompt),
        tasks=[name for argument in tasks or [] for name in argument.split(",")],
        task_limit=task_limit,
        label=label,
        tools=tool or (),
        environment_factory=environment,
        agent=agent,
        max_turns=max_turns,
        generation_batch_size=generation_batch_size,
        engine=engine,
        device=device,
        out=out,
    )
    if as_json:
        print_result(result, True, "")
    else:
        _print_evaluation(result, runs, out)


def _print_evaluation(result: dict[str, dict[str, Any]], runs: list[str], out: Path | None) -> None:
    from fairlead.evaluation.show import describe_responses, print_evaluation
    from fairlead.results.diagnostics.runs import find_results_folder
    from fairlead.results.report.ending import format_evaluation_summary

    print_evaluation(result)
    folders = [find_results_folder(Path(run), out) for run in runs]
    for line in describe_responses(folders):
        print(line, file=sys.stderr)
    if text := format_evaluation_summary(folders):
        print(f"\n{text}", file=sys.stderr)


def report(
    runs: Annotated[list[Path], typer.Argument(help="Run directories, a pipeline's folder, or evaluated models.")],
    out: Annotated[Path | None, typer.Option(help="Output file. Default: report.html in the first run.")] = None,
    before: Annotated[str | None, typer.Option(help="The run to show on the left of the before/after table.")] = None,
) -> None:
    """Write a self-contained HTML report about runs."""
    from fairlead.results.diagnostics.runs import find_results_folder
    from fairlead.results.report import build_report

    print(build_report(runs, out or find_results_folder(runs[0]) / "report.html", before=before))


def episodes(
    run: RunFolder,
    count: Annotated[int, typer.Option(min=1, help="Number of episodes to show.")] = 5,
    round_number: Annotated[int | None, typer.Option("--round", help="The round, from 0. Default: the last.")] = None,
    as_json: AsJson = False,
) -> None:
    """Show the worst episodes of a run with tools or an agent.

    Those that failed, reached a limit or had a malformed call come first, and then those with the lowest scores.
    """
    from fairlead.results.diagnostics.runs import read_run
    from fairlead.results.report.episodes import find_worst_episodes, format_episodes

    chosen, rows = find_worst_episodes(read_run(run), round_number, count)
    print_result({"round": chosen, "episodes": rows}, as_json, format_episodes(chosen, rows))


def _parse_rewards(rewards: list[str]) -> dict[str, str]:
    """Parse `NAME=RUN` arguments into rewards by name. A reward without a name is called `score`."""
    by_name: dict[str, str] = {}
    for text in rewards:
        name, equals, value = text.partition("=")
        name, value = (name, value) if equals else ("score", text)
        if name in by_name:
            raise typer.BadParameter(f"two rewards are called {name!r}: write NAME=RUN for each")
        by_name[name] = value
    return by_name
