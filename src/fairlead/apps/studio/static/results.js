// The results of a task: which model won its blind comparisons, its runs, and the button that starts the next round.
import { badge, element, field, fill, formValues, guarded, note, percent, plural, poll, query, request, row, table, taskUrl } from "./common.js";
import { fetchTask, taskHeader } from "./label.js";
import { capitalise, describeProgress, runUrl, shortModelName, statusLabel, verdictBadge } from "./runs.js";
import { modelSuggestions } from "./tasks.js";

const TONES = { better: "good", worse: "bad", damaged: "bad" };

export async function showResults(view, name, signal) {
  const task = await fetchTask(name);
  const [wins, runs] = [element("div"), element("div")];
  fill(view, taskHeader(task, "Results", () => {}), wins, element("h2", {}, "Next round"), roundForm(task), runs);
  await poll(`/api/wins?${query({ task: name })}`, 3000, (results) => {
    fill(wins, results.length ? results.map(winCard) : note("No two models have been compared yet. Start a round, or add comparisons from two models."));
  }, signal);
  await poll("/api/runs", 3000, (result) => {
    const rows = result.runs.filter((run) => run.task === name).map((run) => [
      element("a", { href: runUrl(run.name) }, run.name), [statusLabel(run), note(describeProgress(run))], [verdictBadge(run.verdict), note(run.result)],
    ]);
    fill(runs, rows.length > 0 && [element("h2", {}, "Runs on these labels"), table(["Run", "Status", "Verdict of the run"], rows)]);
  }, signal);
}

function winCard({ rate, votes, identical, result, cause, further_votes: furtherVotes, reused_prompts: reused, ...models }) {
  const [newer, older] = [models.new, models.old].map((path) => shortModelName({ base_model: path }));
  const interval = rate.low === null ? "" : ` (95 % interval ${percent(rate.low)} to ${percent(rate.high)})`;
  const advice = {
    "too few votes": `Vote on at least ${plural(furtherVotes ?? 0, "more prompt")} for a first result.`,
    "not settled": `If the rate stays as it is, votes on about ${plural(furtherVotes ?? 0, "more prompt")} will settle it.`,
    "no difference so far": "At this rate, more than 1,000 further votes would be needed to tell the models apart.",
  }[result];
  return element("section", { class: `verdict card ${TONES[result] ?? "neutral"}` },
    element("h2", {}, `${newer} against ${older} `, badge(capitalise(result), TONES[result] ?? "neutral")),
    element("p", {}, `${newer} wins `, element("b", {}, percent(rate.mean)), `${interval} of the comparisons. `, cause ?? advice),
    element("p", { class: "muted" },
      `This is based on ${plural(votes, "vote")}`, identical > 0 && ` and ${plural(identical, "pair")} of identical responses`, ". A tie counts as half a win.",
      reused > 0 && ` ${plural(reused, "prompt")} also occurred in earlier comparisons, on which the model may have been trained.`,
    ),
  );
}

function roundForm(task) {
  const start = element("button", { class: "main", disabled: task.is_busy }, "Start the next round");
  const form = element("form", {},
    note(`DPO starts again from the first model and uses all ${plural(task.labels, "label")}. The new model and the previous one then respond to unused prompts, and you compare them blindly.`),
    element("div", { class: "fields" },
      field("model", "First model", { required: true, list: "starts", value: task.start, placeholder: "A run name, path or Hub ID" }),
      field("settings", "Training settings (optional)", { placeholder: "dpo.beta=0.1" }),
    ),
    modelSuggestions("starts", (run) => run.model === "policy"),
    row(start, task.is_busy && note("The task is still training or generating responses.")),
    Boolean(task.problem) && element("p", { class: "alert" }, task.problem),
  );
  form.addEventListener("submit", guarded(async () => {
    start.disabled = true;
    await request("/api/round", { task: task.name, ...formValues(form) }).finally(() => (start.disabled = false));
    location.hash = taskUrl(task.name);
  }));
  return form;
}
