// The results of a task: which model won its blind comparisons, its runs, and the button that starts the next round.
import { badge, button, capitalise, element, field, fill, fillIfChanged, form, linkButton, note, percent, plural, poll, query, request, row, runUrl, section, table, taskUrl, writeDraft } from "./common.js";
import { PROMPT_ROLES, filePicker } from "./files.js";
import { activityCards, fetchTask, roundUrl, taskHeader, taskPath } from "./label.js";
import { describeProgress, shortModelName, statusLabel, verdictBadge } from "./runs.js";
import { modelSuggestions } from "./tasks.js";

const TONES = { better: "good", worse: "bad", damaged: "bad" };
const REFRESH_MILLISECONDS = 2000;

export async function showResults(view, name, signal) {
  const task = await fetchTask(name);
  const [activity, wins, runs, labelCount, promptCount] = [element("div"), element("div"), element("div"), element("span"), element("span")];
  fill(view, taskHeader(task, "Results", () => {}), activity, wins, element("h2", {}, "Next round"), note(labelCount, " ", promptCount), roundForm(task), runs);

  await poll(taskPath(name), REFRESH_MILLISECONDS, (result, refresh) => {
    labelCount.textContent = `DPO starts again from the first model, and learns from the ${plural(result.preferences, "label")} that prefer a response.`;
    fillIfChanged(activity, [result.job, result.awaited], () => activityCards(result, refresh));
  }, signal);
  await poll(`/api/wins?${query({ task: name })}`, REFRESH_MILLISECONDS, ({ standings, unused_prompts: numUnused }) => {
    const prompts = numUnused ? `new prompts (the task has ${numUnused.toLocaleString("en")} left)` : "earlier prompts, unless you add new ones below";
    promptCount.textContent = `The new model and the previous one then respond to ${prompts}, and you compare them blindly.`;
    fill(wins, standings.length ? standings.map((standing) => winCard(task, standing)) : note("No two models have been compared yet. Start a round, or add comparisons from two models."));
  }, signal);
  await poll("/api/runs", REFRESH_MILLISECONDS, (result) => {
    const rows = result.runs.filter((run) => run.task === task.name && !run.is_stage).map((run) => [
      element("a", { href: runUrl(run.name) }, run.name), [statusLabel(run), note(describeProgress(run))], [verdictBadge(run.verdict), note(run.result)],
    ]);
    fill(runs, rows.length > 0 && [element("h2", {}, "Runs on these labels"), table(["Run", "Status", "Verdict of the run"], rows)]);
  }, signal);
}

function winCard(task, { wins, losses, ties, identical, rate, low, high, result, cause, remaining, round, further_votes: furtherVotes, reused_prompts: reused, ...models }) {
  const shortNames = [models.new, models.old].map((path) => shortModelName({ base_model: path }));
  const [newer, older] = shortNames[0] === shortNames[1] ? [models.new, models.old] : shortNames;
  const interval = low === null ? "" : ` (95 % interval ${percent(low)} to ${percent(high)})`;
  const finding = [
    rate !== null && [`${newer} wins `, element("b", {}, percent(rate)), ` of the comparisons${interval}, with a tie as half a win. `],
    furtherVotes > 0 && `The votes do not show yet which model is better. That takes at least ${plural(furtherVotes, "more vote")}.`,
  ];
  const addComparisons = () => {
    if (task.start) writeDraft(`task ${task.name}`, { model: models.old, other: models.new }); // Imported names may be no models here.
    writeDraft(`adding ${task.name}`, true);
    location.hash = round ? roundUrl(task.name, round) : taskUrl(task.name);
  };
  return element("section", { class: `verdict card ${TONES[result] ?? "neutral"}` },
    element("h2", {}, `${newer} against ${older} `, badge(capitalise(result), TONES[result] ?? "neutral")),
    element("p", {}, finding, " ", cause),
    element("p", { class: "muted" },
      `Prompts so far: ${wins} for ${newer}, ${losses} against it and ${ties} tied`, identical > 0 && `, and ${identical} with identical responses`, ".",
      reused > 0 && ` ${plural(reused, "prompt")} also occurred in earlier comparisons, on which the model may have been trained.`,
    ),
    remaining > 0 && row(linkButton(round ? "Vote on this round" : "Vote", roundUrl(task.name, round ?? "")), note(`${plural(remaining, "comparison")} left`)),
    remaining < furtherVotes && row(button("Add more comparisons", addComparisons)),
  );
}

function roundForm(task) {
  const picker = filePicker(PROMPT_ROLES, `round ${task.name}`);
  const start = (values) => picker.submit(async (data) => {
    const { run } = await request("/api/round", { task: task.name, ...values, ...data });
    picker.reset();
    location.hash = runUrl(run);
  });
  return form(start, [
    element("div", { class: "fields" },
      field("model", "First model", { required: true, list: "starts", value: task.start, placeholder: "A run name, path or Hub ID" }),
      field("settings", "Training settings (optional)", { placeholder: "dpo.beta=0.1" }),
    ),
    modelSuggestions("starts", (run) => run.model === "policy"),
    section("Add prompts (optional)", picker.node),
    row(element("button", { class: "main" }, "Start the next round")),
  ], { draft: `round ${task.name}` });
}
