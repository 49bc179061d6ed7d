// The comparison of several runs: their verdicts, their responses side by side, their charts and their settings.
import { seriesColour, swatch } from "./charts.js";
import { capitalise, element, fill, fillIfChanged, linkButton, note, poll, query, row, runUrl, section, table } from "./common.js";
import { dashboard } from "./dashboard.js";
import { REFRESH_MILLISECONDS, reportLink } from "./run.js";
import { chatUrl, shortModelName, statusLabel, verdictBadge } from "./runs.js";
import { responseTable } from "./samples.js";

export async function showComparison(view, names, signal) {
  const [board, actions, results, answers, settings] = [dashboard(signal), row(), element("div"), element("div"), element("div")];
  const header = element("div", { class: "page-header" }, element("h1", {}, `Comparison of ${names.length} runs`), actions);
  await poll(`/api/compare?${query({ name: names })}`, REFRESH_MILLISECONDS, async (data) => {
    const { runs, writers, responses, differences } = data;
    if (!header.isConnected) fill(view, header, results, answers, board.charts, section("Settings that differ", settings), board.more);

    const policies = runs.filter((run) => run.model === "policy").map((run) => run.name);
    fillIfChanged(actions, policies, () => [policies.length === 2 && linkButton("Chat with both", chatUrl(...policies)), reportLink(names)]);
    fill(results, table(["Run", "Starting model", "Verdict", "Result"], runs.map((run, index) => [
      [swatch(seriesColour(index)), element("a", { href: runUrl(run.name) }, run.name)],
      shortModelName(run),
      verdictBadge(run.verdict) ?? statusLabel(run),
      [run.result, run.source && note(capitalise(run.source))],
    ])));
    fillIfChanged(answers, responses, () => writers.length > 0 && [
      element("h2", {}, "Responses"),
      responses.length ? responseTable(writers, responses) : note("These runs have not responded to any of the same prompts. You can ask two of their models in Chat."),
    ]);
    fillIfChanged(settings, differences, () => (differences.length ? table(["Setting", ...names], differences, "pairs differences") : note("The runs differ in none of the settings that affect a model.")));
    // The curves of a pipeline are those of one stage.
    await board.update({ ...data, runs: runs.map((run) => (run.model_stage ? { ...run, name: `${run.name}/${run.model_stage}` } : run)) });
  }, signal);
}
