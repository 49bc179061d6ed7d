// The page of a run. A pipeline or a round has one page too, on which the person can look into each stage.
import { alert, button, capitalise, command, element, fill, fillIfChanged, formatDate, formatDuration, linkButton, note, poll, query, readDraft, request, row, runUrl, section, table, writeDraft } from "./common.js";
import { dashboard } from "./dashboard.js";
import { roundUrl } from "./label.js";
import { chatUrl, describeKind, describeProgress, isActive, progressBar, runAction, shortModelName, statusLabel, taskLink, verdictBadge } from "./runs.js";
import { responseTable, sampleBrowser } from "./samples.js";
import { takeAwaySection } from "./takeaway.js";

export const REFRESH_MILLISECONDS = 3000;
const paragraph = (text, attributes = {}) => Boolean(text) && element("p", attributes, text);

function progressCard(run, shown) {
  const states = { starting: "The run is starting", running: "Training is in progress", stopped: "The run was stopped", finished: "This run has no verdict", failed: "The run has failed" };
  const explanations = {
    stopped: "Resume continues it where it stopped.",
    finished: "To judge it yourself, chat with its model.",
    failed: run.error ? "" : "The log below has the details.",
  };
  const work = { check: "The responses are being checked", salvage: "The checkpoints are being searched" }[run.job_verb];
  if (work || (run.steps && run.step >= run.steps)) states.running = work ?? "The model is being checked";
  const latest = shown?.status !== "finished" && shown?.result;
  return element("section", { class: `verdict card ${run.status === "failed" ? "bad" : "neutral"}` },
    element("h2", {}, states[run.status] ?? "Training has not finished"),
    element("p", {}, latest && `The latest ${latest.replace(/ (\S+)$/, " is $1")}. `, explanations[run.status] ?? "The verdict appears when this has finished."),
    (shown?.objective ?? []).map((line) => paragraph(line, { class: "muted" })),
    progressBar(run),
  );
}

// `offer` returns the button for a piece of advice, or nothing if only a command can follow it.
function verdictCard(verdict, offer, title = capitalise(verdict.result)) {
  const damaged = verdict.tone === "good" ? [] : verdict.examples.filter(({ before, after }) => before !== after);
  const details = [...verdict.others, ...verdict.checks, ...verdict.objective].filter((line) => line !== verdict.votes);
  const buttons = ["next", "limit", "retain", "salvage", "full_check"].map(offer).filter(Boolean);
  const isCommandLeft = verdict.result !== "improved" && verdict.next && !offer("next") && !verdict.next.startsWith("fairlead chat");
  return element("section", { class: `verdict card ${verdict.tone}` },
    element("h2", {}, title),
    element("p", {}, verdict.sentence, " ", element("span", { class: "muted" }, verdict.uncertainty)),
    [verdict.votes, verdict.selection, verdict.cause].map((text) => paragraph(text)),
    verdict.changes.length > 0 && element("ul", {}, verdict.changes.map((line) => element("li", {}, line))),
    damaged.length > 0 && table(["Prompt", "Before", "After"], damaged.map(({ prompt, before, after }) => [prompt, before, after])),
    verdict.warnings.map((warning) => element("p", {}, element("b", {}, "Warning: "), warning)),
    Boolean(isCommandLeft) && element("p", {}, "Try next: ", element("code", {}, verdict.next)),
    Boolean(isCommandLeft) && /^fairlead (train|align) /.test(verdict.next) && row(linkButton("Start a run with other inputs", "#/new")),
    details.length > 0 && element("details", { class: "inner" }, element("summary", {}, "What was measured and checked"), details.map((line) => paragraph(line, { class: "muted" }))),
    buttons.map((each) => row(each)),
  );
}

// The model that a search of the checkpoints has found. It is a run of its own, whose `verdict` is about its stage alone.
function bestCard({ name, verdict, previous_stage: previous }) {
  const comparison = verdict && (previous
    ? `Compared with the stage ${previous}, and not with your model, its verdict is: ${verdict.result}.`
    : [verdictBadge(verdict), " compared with the starting model."]);
  return element("section", { class: "found card" },
    element("h2", {}, "The model that was found: ", element("a", { href: runUrl(name) }, name)),
    verdict && element("p", {}, comparison, " ", verdict.sentence),
    paragraph(verdict?.selection),
    row(linkButton(`Chat with ${name}`, chatUrl(name))),
  );
}

function stageTable(run, shown) {
  if (!run.stages?.length) return null;
  const hasDelivered = run.stages.some((stage) => stage.run && stage.model);
  const rows = run.stages.map((stage) => [
    stage.run ? element("a", { href: runUrl(stage.run.name), "aria-current": stage.run.name === shown?.name && "page" }, stage.name) : stage.name,
    [statusLabel(stage), " ", element("span", { class: "muted" }, stage.run && describeProgress(stage.run))],
    ...(hasDelivered ? [stage.run ? stage.model : ""] : []),
    stage.decision || [verdictBadge(stage.run?.verdict), " ", stage.run?.result],
  ]);
  const trained = run.stages.filter((stage) => stage.run).map((stage) => stage.run.name);
  const charted = shown?.name === run.name ? run.model_stage : shown?.name.slice(run.name.length + 1);
  const isInStage = shown && run.opens === run.name && shown.name !== run.name;
  return [
    element("h2", {}, "Stages"),
    table(["Stage", "Status", ...(hasDelivered ? ["Model"] : []), "Compared with its own start"], rows, "stages"),
    row(isInStage && linkButton("Back to the result", runUrl(run.name)), trained.length > 1 && linkButton("Compare the stages", `#/compare?${query({ name: trained })}`), charted && note(`The charts, samples and settings below are those of ${charted}.`)),
  ];
}

function evaluationSection({ evaluation }) {
  if (!evaluation) return null;
  const details = section("Evaluation", table(["Metric", evaluation.reference ? `Before (${evaluation.reference})` : "", "After [95 % interval]"], evaluation.rows));
  details.open = Boolean(evaluation.reference);
  return details;
}

// One line per cause of alarm with its steps. It opens to show the latest message, evidence, fix and troubleshooting entry.
function alarmList(run, offer) {
  return [...Map.groupBy(run.alarm_events, ({ title }) => title)].map(([title, events]) => {
    const steps = `step${events.length > 1 ? "s" : ""} ${events.map(({ step }) => step).join(", ")}`;
    const { message, evidence, fix, help } = events.at(-1);
    const details = [element("p", {}, capitalise(message))];
    if (evidence.length) details.push(element("ul", {}, ...evidence.map((line) => element("li", {}, line))));
    if (fix) details.push(element("p", {}, "To fix it, start a new run with:"), command(fix), row(offer(`alarm ${title}`)?.[0]));
    if (help) details.push(element("p", {}, "See ", element("code", {}, help), "."));
    return element("details", { class: "alert" }, element("summary", {}, "Alarm ", element("b", {}, title), ` at ${steps}`), ...details);
  });
}

function logViewer(name) {
  const output = element("pre", { class: "log", tabindex: 0 });
  async function refresh() {
    const { text } = await request(`/api/run/log?${query({ name })}`);
    const isAtEnd = output.scrollTop + output.clientHeight >= output.scrollHeight - 8;
    output.textContent = text || "This run has no train.log.";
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

export const reportLink = (names) => linkButton("Full report", `/report?${query({ name: names })}`);

// The charts, samples, settings and log of the run itself or of one stage.
function detailViewer(name, signal) {
  const [board, samples, settings, log] = [dashboard(signal), sampleBrowser(name), settingsViewer(), logViewer(name)];
  const [alarms, evaluation] = [element("div"), element("div")];
  async function update({ shown, charts, advice }, offer) {
    fillIfChanged(alarms, [shown.alarm_events, advice], () => alarmList(shown, offer));
    fillIfChanged(evaluation, shown.evaluation, () => evaluationSection(shown));
    settings.update(shown.settings);
    await Promise.all([board.update({ runs: [shown], charts }), ...[samples, log].map((part) => part.node.open && part.refresh())]);
  }
  return { name, update, nodes: [alarms, board.charts, evaluation, samples.node, board.more, settings.node, log.node] };
}

export async function showRun(view, name, signal) {
  const [title, facts, actions] = [element("h1"), element("p", { class: "facts" }), row()];
  const [error, verdict, found, examples, takeAway, stages, stageVerdict, foundInStage, details] = Array.from({ length: 9 }, () => element("div"));
  const header = element("div", { class: "page-header" }, element("div", {}, title, facts), actions);
  let viewer = null;

  await poll(`/api/run?${query({ name })}`, REFRESH_MILLISECONDS, async (data, reload) => {
    const { run, shown, advice } = data;
    const isWhole = shown?.name === run.name || (run.status === "finished" && shown?.name === run.opens);
    const offer = (key) => advice[key] && !isActive(run) && adviceButton(advice[key], shown.name, key, reload);
    // The responses follow the verdict that is about them.
    fillIfChanged(view, isWhole, () => [header, error, verdict, found, isWhole && examples, takeAway, stages, stageVerdict, foundInStage, !isWhole && examples, details]);

    const part = shown?.name.slice(run.name.length + 1);
    const partName = shown && (run.stages?.some(({ name }) => name === part) ? `the stage ${part}` : shown.name);
    const stageBest = shown?.best?.name !== run.best?.name && shown?.best;

    title.textContent = run.name;
    const kind = run.stages ? capitalise(describeKind(run)) : run.algorithm.toUpperCase();
    const parts = [kind, shortModelName(run), run.source && `delivers ${run.source}`, describeProgress(run), !isActive(run) && run.seconds && formatDuration(run.seconds), formatDate(run.created), taskLink(run)];
    fill(facts, statusLabel(run), parts.filter(Boolean).map((text) => element("span", {}, text)));
    fillIfChanged(actions, [run.status, run.model, run.best?.name, run.offers_votes, shown?.name, shown?.model], () => [
      run.is_round && run.status === "finished"
        ? linkButton("Vote on its comparisons", roundUrl(run.task, run.name), { class: "button main" })
        : run.offers_votes && linkButton("Vote blindly", `#/vote/${encodeURIComponent(run.name)}`),
      runAction(run, reload) || (shown?.model === "policy" && linkButton(`Chat with ${partName}`, chatUrl(shown.name))),
      run.best && !isActive(run) && linkButton("Chat with the run's own model", chatUrl(run.name)),
      shown && reportLink([run.opens ?? shown.name]),
    ]);
    fillIfChanged(error, [run.error, run.is_stored, run.status, run.free_name], () => errorNotice(run, reload));

    const hasVerdict = run.verdict && !isActive(run);
    // A pipeline without a result of its own has the verdict on its last stage.
    const heading = hasVerdict && run.stages && run.opens !== run.name ? `The stage ${run.opens.slice(run.name.length + 1)} alone: ${run.verdict.result}` : undefined;
    fillIfChanged(verdict, hasVerdict ? [run.verdict, isWhole && advice] : [run, shown?.result], () => (hasVerdict ? verdictCard(run.verdict, isWhole ? offer : () => null, heading) : progressCard(run, shown)));
    fillIfChanged(found, run.best, () => run.best && bestCard(run.best));
    fillIfChanged(foundInStage, stageBest, () => stageBest && bestCard(stageBest));
    fillIfChanged(examples, [data.examples, shown?.name, run.best?.name], () => data.examples.length > 0 && [
      element("h2", {}, shown.name === run.name ? `Before and after${run.best ? ": the run's own model" : ""}` : `Before and after ${partName}`),
      responseTable(["Before", "After"], data.examples),
    ]);
    const models = isActive(run) ? [] : listModels(run, shown, [run.best, stageBest].filter(Boolean));
    fillIfChanged(takeAway, models, () => models.map(([name, heading]) => takeAwaySection(name, heading, signal)));
    fillIfChanged(stages, [run.stages, shown?.name], () => stageTable(run, shown));
    fillIfChanged(stageVerdict, !isWhole && [shown?.name, shown?.verdict, advice, isActive(run)], () =>
      !isWhole && shown?.verdict && verdictCard(shown.verdict, offer, `${partName.replace(/^the /, "The ")} alone: ${shown.verdict.result}`));

    if (viewer?.name !== (shown?.name ?? null)) {
      const log = logViewer(run.name);
      viewer = shown ? detailViewer(shown.name, signal) : { name: null, nodes: [log.node], update: () => log.node.open && log.refresh() };
      fill(details, viewer.nodes);
    }
    await viewer.update(data, offer);
  }, signal);
}

// The name of each model that can be taken away, with the heading of its section. One that a search has found is first.
function listModels(run, shown, bests) {
  const models = bests.map(({ name }) => [name, `Take the model away: ${name}, which was found`]);
  if (run.model) {
    const which = bests.length ? "the run's own model" : run.status !== "finished" && run.source;
    models.push([run.name, which ? `Take the model away: ${which}` : "Take the model away"]);
  } else if (run.status === "finished" && shown?.model) {
    models.push([shown.name, `Take the model of ${shown.name} away`]); // The pipeline has no result of its own.
  }
  return models;
}

function adviceButton({ title, changes }, name, key, refresh) {
  const start = button(title, async () => {
    const started = await request("/api/run/advice", { name, key });
    if (location.hash === runUrl(started.name)) await refresh();
    else location.hash = runUrl(started.name);
  });
  return [start, changes.length > 0 && note("with ", element("code", {}, changes.join(" ")))];
}

function errorNotice(run, refresh) {
  const dismiss = async () => {
    await request("/api/run/dismiss", { name: run.name });
    if (run.is_stored) await refresh();
    else location.hash = "#/runs";
  };
  const remove = async () => {
    if (!confirm(`Remove ${run.name} from the list? Its folder is moved to .studio/removed.`)) return;
    await request("/api/run/remove", { name: run.name });
    location.hash = "#/runs";
  };
  // The failed run keeps its name.
  const rename = () => readDraft("run")?.name?.trim() === run.name && writeDraft("run", { ...readDraft("run"), name: run.free_name });
  const isRemovable = !run.is_stored && !isActive(run);
  return [
    Boolean(run.error) && alert(run.error),
    (isRemovable || Boolean(run.error) || run.status === "failed") && row(
      !run.task && run.status === "failed" && linkButton("Change the form and start again", "#/new", { onclick: rename }),
      (isRemovable || Boolean(run.error)) && button(isRemovable ? "Remove from the list" : "Dismiss", dismiss),
      run.is_stored && run.status === "failed" && button("Remove from the list", remove),
    ),
  ];
}
