// The page of one run, and the comparison of several runs.
import { chartGrid, seriesColour, swatch } from "./charts.js";
import { element, fill, formatDate, formatDuration, guarded, note, poll, query, request, row, section, table } from "./common.js";
import { capitalise, describeProgress, runAction, runUrl, shortModelName, statusLabel, taskLink, verdictBadge } from "./runs.js";
import { sampleBrowser } from "./samples.js";

const REFRESH_MILLISECONDS = 3000;
const MIN_POINTS_TO_SMOOTH = 30;

// The main charts with a smoothing slider, and a section with all other metrics that is drawn only when it is open.
function dashboard(signal) {
  let data = null;
  let isSliderMoved = false;
  const [main, other] = [chartGrid(signal), chartGrid(signal)];
  const slider = element("input", { type: "range", min: 0, max: 0.95, step: 0.05, value: 0 });
  const toolbar = element("div", { class: "toolbar small" }, element("span", {}, "Hover for values. Drag to zoom, and double-click to reset."), element("label", {}, "Smoothing", slider));
  const count = element("span", { class: "unit" });
  const more = section(["All other metrics", count], other.grid, draw);

  async function draw() {
    await main.draw(data.charts.main, data.runs, slider.valueAsNumber);
    if (more.open) await other.draw(data.charts.other, data.runs, slider.valueAsNumber);
  }

  function update(result) {
    data = result;
    const longest = Math.max(0, ...data.runs.flatMap((run) => Object.values(run.curves).map((points) => points.length)));
    if (!isSliderMoved) slider.value = longest >= MIN_POINTS_TO_SMOOTH ? 0.6 : 0;
    toolbar.hidden = !longest;
    more.hidden = !data.charts.other.length;
    count.textContent = data.charts.other.length;
    return draw();
  }

  slider.addEventListener("input", guarded(() => ((isSliderMoved = true), draw())));
  matchMedia("(prefers-color-scheme: dark)").addEventListener("change", guarded(draw), { signal });
  return { charts: [main.grid, toolbar], more, update };
}

function verdictCard(run) {
  const { verdict } = run;
  if (!verdict) {
    const state = { running: "Training is in progress", finished: "This run has no verdict", failed: "Training failed" }[run.status];
    const explanation = run.status === "finished" ? "To measure it, run fairlead evaluate." : "The verdict appears when the run finishes.";
    return element("section", { class: `verdict card ${run.status === "failed" ? "bad" : "neutral"}` },
      element("h2", {}, state ?? "Training has not finished"),
      element("p", {}, run.result && `The latest ${run.result.replace(/ (\S+)$/, " is $1")}. `, run.status === "failed" ? "The log below has the details." : explanation),
      (run.objective ?? []).map((line) => element("p", { class: "muted" }, line)),
      run.status === "running" && Boolean(run.steps) && element("progress", { max: run.steps, value: run.step, "aria-label": "Progress" }),
    );
  }
  return element("section", { class: `verdict card ${verdict.tone}` },
    element("h2", {}, capitalise(verdict.result)),
    element("p", {}, verdict.sentence, " ", element("span", { class: "muted" }, verdict.uncertainty)),
    Boolean(verdict.selection) && element("p", {}, verdict.selection),
    Boolean(verdict.cause) && element("p", {}, verdict.cause),
    verdict.changes.length > 0 && element("ul", {}, verdict.changes.map((line) => element("li", {}, line))),
    verdict.examples.length > 0 && table(["Prompt", "Before", "After"], verdict.examples.map(({ prompt, before, after }) => [prompt, before, after])),
    [...verdict.others, ...verdict.checks].map((line) => element("p", { class: "muted" }, line)),
    verdict.objective.map((line) => element("p", {}, line)),
    verdict.warnings.map((warning) => element("p", {}, element("b", {}, "Warning: "), warning)),
    Boolean(verdict.full_check) && element("p", {}, "To check the responses to all prompts: ", element("code", {}, verdict.full_check)),
    Boolean(verdict.salvage) && element("p", {}, "To search the kept checkpoints and weaker updates: ", element("code", {}, verdict.salvage)),
    verdict.result !== "improved" && Boolean(verdict.next) && element("p", {}, "Try next: ", element("code", {}, verdict.next)),
  );
}

// Links to the other runs of a pipeline. The pipeline's own name stands for its result.
function stageLinks(run) {
  const link = (name) => element("a", { href: runUrl(name), "aria-current": name === run.name && "page" }, name.split("/").slice(1).join("/") || "result");
  return run.stages.length > 1 && element("nav", { class: "stages", "aria-label": "Stages" }, "Stages:", run.stages.map(link));
}

function evaluationSection({ evaluation }) {
  if (!evaluation) return null;
  const details = section("Evaluation", table(["Metric", evaluation.reference ? `Before (${evaluation.reference})` : "", "After [95 % interval]"], evaluation.rows));
  details.open = Boolean(evaluation.reference);
  return details;
}

// One line per cause of alarm with its steps. It opens to show the latest message, evidence, fix and troubleshooting entry.
function alarmList(run) {
  return [...Map.groupBy(run.alarm_events, ({ title }) => title)].map(([title, events]) => {
    const steps = `step${events.length > 1 ? "s" : ""} ${events.map(({ step }) => step).join(", ")}`;
    const { message, evidence, fix, help } = events.at(-1);
    const details = [element("p", {}, capitalise(message))];
    if (evidence.length) details.push(element("ul", {}, ...evidence.map((line) => element("li", {}, line))));
    if (fix) details.push(element("p", {}, "To fix it, start a new run with:"), element("pre", { class: "command" }, fix));
    if (help) details.push(element("p", {}, "See ", element("code", {}, help), "."));
    return element("details", { class: "alert" }, element("summary", {}, "Alarm ", element("b", {}, title), ` at ${steps}`), ...details);
  });
}

// Replaces an element's children only if `value` changed, so that a refresh does not close or reset anything in it.
function fillIfChanged(node, value, build) {
  const key = JSON.stringify(value);
  if (node.renderedKey !== key) fill(node, build());
  node.renderedKey = key;
}

function logViewer(name) {
  const output = element("pre", { class: "log", tabindex: 0 });
  async function refresh() {
    const { text } = await request(`/api/run/log?${query({ name })}`);
    const isAtEnd = output.scrollTop + output.clientHeight >= output.scrollHeight - 8;
    output.textContent = text || "This run has no train.log. Earlier versions of Fairlead did not write one.";
    if (isAtEnd) output.scrollTop = output.scrollHeight;
  }
  return { node: section("Log", output, refresh), refresh };
}

function settingsViewer() {
  let settings = {};
  const rows = element("div");
  const filter = element("input", { type: "search", class: "wide", placeholder: "Filter settings", "aria-label": "Filter settings", oninput: render });
  function render() {
    const shown = Object.entries(settings).filter((pair) => pair.join(" ").toLowerCase().includes(filter.value.toLowerCase()));
    fillIfChanged(rows, shown, () => table(null, shown, "pairs"));
  }
  return { node: section("Settings", [row(filter), rows]), update: (value) => ((settings = value), render()) };
}

const voteLink = (name) => element("a", { class: "button", href: `#/vote/${encodeURIComponent(name)}` }, "Vote blindly");
const reportLink = (names) => element("a", { class: "button", href: `/report?${query({ name: names })}` }, "Full report");

export async function showRun(view, name, signal) {
  const [facts, actions, verdict, alarms] = [element("p", { class: "facts" }), row(), element("div"), element("div")];
  const [stages, evaluation] = [element("div"), element("div")];
  const [board, samples, settings, log] = [dashboard(signal), sampleBrowser(name), settingsViewer(), logViewer(name)];
  const header = element("div", { class: "page-header" }, element("div", {}, element("h1", {}, name), facts), actions);
  await poll(`/api/dashboard?${query({ name })}`, REFRESH_MILLISECONDS, async (data) => {
    const [run] = data.runs;
    // The card of a damaged run has examples of its own.
    if (!header.isConnected) samples.node.open = Boolean(run.verdict) && !run.verdict.examples.length;
    if (!header.isConnected) fill(view, header, stages, verdict, alarms, board.charts, evaluation, samples.node, board.more, settings.node, log.node);
    const details = [run.algorithm.toUpperCase(), shortModelName(run), describeProgress(run), run.status !== "running" && run.seconds && formatDuration(run.seconds), formatDate(run.created), taskLink(run)];
    fill(facts, statusLabel(run), details.filter(Boolean).map((text) => element("span", {}, text)));
    fillIfChanged(actions, [run.status, run.model, run.offers_votes], () => [run.offers_votes && voteLink(name), runAction(run), reportLink([name])]);
    fillIfChanged(stages, run.stages, () => stageLinks(run));
    fillIfChanged(evaluation, run.evaluation, () => evaluationSection(run));
    fill(verdict, verdictCard(run));
    fillIfChanged(alarms, run.alarm_events, () => alarmList(run));
    settings.update(run.settings);
    await Promise.all([board.update(data), ...[samples, log].map((part) => part.node.open && part.refresh())]);
  }, signal);
}

export async function showComparison(view, names, signal) {
  const [board, results, differences] = [dashboard(signal), element("div"), element("div")];
  const header = element("div", { class: "page-header" }, element("h1", {}, `Comparison of ${names.length} runs`), row(reportLink(names)));
  await poll(`/api/dashboard?${query({ name: names })}`, REFRESH_MILLISECONDS, async (data) => {
    const { runs } = data;
    if (!header.isConnected) fill(view, header, results, board.charts, section("Settings that differ", differences), board.more);
    fill(results, table(["Run", "Model", "Verdict", "Result"], runs.map((run, index) => [
      [swatch(seriesColour(index)), element("a", { href: runUrl(run.name) }, run.name)],
      shortModelName(run),
      verdictBadge(run.verdict) ?? statusLabel(run),
      run.result,
    ])));
    const keys = [...new Set(runs.flatMap((run) => Object.keys(run.settings)))];
    const differing = keys.map((key) => [key, ...runs.map((run) => run.settings[key] ?? "–")]).filter(([, ...values]) => new Set(values).size > 1);
    fillIfChanged(differences, differing, () => (differing.length ? table(["Setting", ...names], differing, "pairs differences") : note("The settings are identical.")));
    await board.update(data);
  }, signal);
}
