// The list of runs, with sorting, a filter and the selection of runs to compare.
import { alert, badge, button, capitalise, element, fill, fillIfChanged, formatDate, formatDuration, linkButton, note, plural, poll, query, request, row, runUrl, select, taskUrl } from "./common.js";

const VERDICT_ORDER = ["worse", "damaged", "over-optimised", "no measurable change", "too little held-out data to tell", "reward rose", "specialised", "improved"];
const COLUMNS = {
  name: { title: "Run", key: (run) => run.name },
  model: { title: "Model", key: (run) => shortModelName(run) },
  created: { title: "Started", key: (run) => run.created },
  status: { title: "Status", key: (run) => run.status },
  result: { title: "Result", key: (run) => `${VERDICT_ORDER.findIndex((result) => run.verdict?.result.startsWith(result)) + 1} ${run.result ?? ""}` },
};
const DESCENDING_FIRST = ["created", "result"];
const listState = { column: "created", direction: -1, filter: "" }; // Kept when the user opens a run and comes back.

const GROUP_UNITS = { pipeline: "stage", sweep: "trial" }; // These entries stand for several runs.

export const taskLink = (run) => run.task && element("a", { href: taskUrl(run.task) }, `labels of ${run.task}`);
export const chatUrl = (...models) => `#/chat?${query({ model: models })}`;
export const isActive = (run) => ["starting", "running"].includes(run.status);
export const describeKind = (run) => (run.is_round ? "round" : run.algorithm);
export const verdictBadge = (verdict) => verdict && badge(capitalise(verdict.result), verdict.tone);
export const statusLabel = (run) => element("span", { class: `state ${run.status}` }, capitalise(run.status));

// The last part of a model's path or Hub ID. The folders `model` and `best` of a run are named after the run.
export function shortModelName(run) {
  if (!run.base_model) return run.algorithm in GROUP_UNITS ? "" : "(no model path)";
  const parts = String(run.base_model).replace(/[\\/]model$/, "").split(/[\\/]/).filter(Boolean);
  return parts.slice(parts.at(-1) === "best" ? -2 : -1).join("/");
}

export function describeProgress(run) {
  const unit = GROUP_UNITS[run.algorithm] ?? "step";
  if (run.status === "finished" || !run.steps) return run.step ? plural(run.step, unit) : "";
  if (run.stage) {
    const stage = run.stages.find(({ name }) => name === run.stage).run;
    return [`stage ${run.step + 1} of ${run.steps}: ${run.stage}`, stage && describeProgress(stage)].filter(Boolean).join(", ");
  }
  if (run.status === "running" && run.step >= run.steps) return unit === "trial" ? "" : "checking the responses";
  const secondsLeft = run.status === "running" && run.step && run.seconds ? (run.seconds / run.step) * (run.steps - run.step) : 0;
  return `${run.step} of ${plural(run.steps, unit)}${secondsLeft ? `, ${formatDuration(secondsLeft)} left` : ""}`;
}

export function progressBar(run) {
  const stage = run.stages?.find(({ name }) => name === run.stage)?.run;
  const value = run.step + (stage?.steps ? stage.step / stage.steps : 0);
  return run.status === "running" && Boolean(run.steps) && element("progress", { max: run.steps, value, "aria-label": "Progress" });
}

// The one thing that can be done with a run next. `refresh` shows its new state.
export function runAction(run, refresh) {
  const send = (verb) => request(`/api/run/${verb}`, { name: run.name });
  if (run.algorithm === "sweep") return false;
  if (isActive(run)) {
    return button("Stop", async ({ currentTarget }) => {
      await send("stop");
      Object.assign(currentTarget, { textContent: "Stopping…", disabled: true }); // The run first saves a checkpoint.
      await refresh();
    });
  }
  if (run.status !== "finished") return button("Resume", () => send("resume").then(refresh));
  if (run.best) return linkButton("Chat with the model that was found", chatUrl(run.best.name), { title: run.best.name });
  return run.model === "policy" && linkButton("Chat", chatUrl(run.name));
}

// An unfinished run in a few lines, for the pages of its task.
export const runCard = (run, refresh, dismiss) =>
  element("section", { class: "activity card" },
    row(element("a", { href: runUrl(run.name) }, run.name), statusLabel(run), element("span", { class: "small wide" }, describeProgress(run)), runAction(run, refresh), !isActive(run) && button("Dismiss", dismiss)),
    progressBar(run),
    Boolean(run.error) && alert(run.error),
  );

export async function showRuns(view, signal) {
  let runs = [];
  const selected = new Set();
  const [intro, head, body] = [note(), element("tr"), element("tbody")];
  const rows = new Map(); // A refresh updates each row in place, so that it keeps the keyboard focus.
  const compare = button("Compare selected", () => (location.hash = `#/compare?${query({ name: [...selected] })}`), { disabled: true });
  const filter = element("input", { type: "search", class: "wide", value: listState.filter, placeholder: "Filter by name, algorithm, model or result", "aria-label": "Filter" });
  filter.addEventListener("input", () => {
    listState.filter = filter.value;
    render();
  });
  const sortOptions = Object.fromEntries(Object.entries(COLUMNS).map(([name, { title }]) => [name, `Sort: ${title}`]));
  const sortMenu = select(sortOptions, { class: "narrow-only", "aria-label": "Sort", onchange: () => sortBy(sortMenu.value) });
  const list = element("div", {}, row(filter, sortMenu, compare), element("table", { class: "runs" }, element("thead", {}, head), body));
  const newRun = element("a", { class: "button main", href: "#/new" }, "New run");
  fill(view, element("div", { class: "page-header" }, element("h1", {}, "Runs"), row(newRun)), intro, list);

  fill(head, Object.entries(COLUMNS).map(([name, { title }]) => element("th", { scope: "col" }, button(title, () => sortBy(name)))), element("td"));

  function sortBy(column) {
    listState.direction = column === listState.column ? -listState.direction : DESCENDING_FIRST.includes(column) ? -1 : 1;
    listState.column = column;
    render();
  }

  function toggle(name) {
    if (!selected.delete(name)) selected.add(name);
    compare.disabled = selected.size < 2;
  }

  function render() {
    const { column, direction } = listState;
    const words = listState.filter.toLowerCase().split(/\s+/);
    const matches = (run) => {
      const text = [run.name, describeKind(run), shortModelName(run), run.status, run.verdict?.result, run.result].join(" ").toLowerCase();
      return words.every((word) => text.includes(word));
    };
    const order = (a, b) => (typeof a === "number" ? a - b : a.localeCompare(b, "en", { numeric: true }));
    const byColumn = (a, b) => direction * order(COLUMNS[column].key(a), COLUMNS[column].key(b));
    // The trials of a sweep follow its own row.
    const groups = runs.filter((run) => run.algorithm in GROUP_UNITS);
    const groupOf = (run) => groups.find((group) => run.name.startsWith(`${group.name}/`)) ?? run;
    const byGroup = (a, b) => byColumn(groupOf(a), groupOf(b)) || order(groupOf(a).name, groupOf(b).name);
    const shown = runs.filter(matches).sort((a, b) => byGroup(a, b) || groups.includes(b) - groups.includes(a) || byColumn(a, b));
    sortMenu.value = column;
    Object.keys(COLUMNS).forEach((name, index) => (head.children[index].ariaSort = name === column ? (direction > 0 ? "ascending" : "descending") : null));

    const focused = document.activeElement;
    const nodes = shown.map((run) => {
      if (!rows.has(run.name)) rows.set(run.name, runRow(() => toggle(run.name), () => refresh()));
      return rows.get(run.name)(run, runs, selected.has(run.name));
    });
    if (nodes.length !== body.children.length || nodes.some((node, index) => node !== body.children[index])) {
      fill(body, nodes);
      focused?.focus({ preventScroll: true });
    }
    if (!shown.length) fill(body, element("tr", {}, element("td", { colspan: 6 }, note("No run matches the filter."))));
  }

  const refresh = await poll("/api/runs", 2000, (result) => {
    runs = result.runs.filter((run) => !run.is_stage); // The stages of a run are on its page.
    list.hidden = !runs.length;
    const example = element("code", {}, "fairlead align model.path=MODEL data.path=FILE");
    const link = element("a", { href: "#/label" }, "label some responses");
    fillIfChanged(intro, runs.length, () => (runs.length
      ? [`${plural(runs.length, "run")} in the folder `, element("code", {}, result.folder)]
      : [`There are no runs in ${result.folder} yet. Start one with "New run" or with `, example, ", or ", link, " and train on them."]));
    render();
  }, signal);
}

// Returns a function that updates one row of the list, and returns it.
function runRow(onchange, refresh) {
  const [name, model, date, status, result, action] = [element("div"), ...["model", "date", null, null, "action"].map((kind) => element("td", { class: kind }))];
  const checkbox = element("input", { type: "checkbox", onchange });
  const node = element("tr", {}, element("th", { scope: "row" }, element("div", { class: "run-name" }, checkbox, name)), model, date, status, result, action);

  return (run, runs, isSelected) => {
    const isComparable = run.algorithm in GROUP_UNITS ? run.opens === run.name : run.is_stored; // A pipeline needs its result.
    Object.assign(checkbox, { checked: isSelected, disabled: !isComparable && !isSelected, ariaLabel: `Select ${run.name}` });
    const trials = runs.filter((each) => each.name.startsWith(`${run.name}/`)).map((each) => each.name);
    const href = run.algorithm !== "sweep" ? runUrl(run.name) : trials.length > 0 && `#/compare?${query({ name: trials })}`;
    fillIfChanged(name, [href, run.task, run.algorithm], () => [href ? element("a", { href }, run.name) : run.name, note(describeKind(run), run.task && " on the ", taskLink(run))]);
    Object.assign(model, { textContent: shortModelName(run), title: run.base_model ?? "" });
    date.textContent = formatDate(run.created);
    fill(status, statusLabel(run), note(describeProgress(run)), progressBar(run));
    fill(result, verdictBadge(run.verdict), note(run.error?.split("\n")[0] ?? run.result));
    fillIfChanged(action, [run.status, run.model, run.best?.name], () => runAction(run, refresh));
    return node;
  };
}
