// The list of runs, with sorting, a filter and the selection of runs to compare.
import { badge, button, element, fill, formatDate, formatDuration, note, plural, poll, query, request, row, select, taskUrl } from "./common.js";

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
export const runUrl = (name) => `#/runs/${name.split("/").map(encodeURIComponent).join("/")}`;
export const capitalise = (text) => text.charAt(0).toUpperCase() + text.slice(1);
export const verdictBadge = (verdict) => verdict && badge(capitalise(verdict.result), verdict.tone);
export const statusLabel = (run) => element("span", { class: `state ${run.status}` }, capitalise(run.status));

// The last part of a model's path or Hub ID. The `model` folder of a run is named after the run.
export function shortModelName(run) {
  if (!run.base_model) return run.algorithm in GROUP_UNITS ? "" : "(no model path)";
  return String(run.base_model).replace(/[\\/]model$/, "").split(/[\\/]/).filter(Boolean).at(-1) ?? "";
}

export function describeProgress(run) {
  const unit = GROUP_UNITS[run.algorithm] ?? "step";
  if (run.status === "finished" || !run.steps) return run.step ? plural(run.step, unit) : "";
  const secondsLeft = run.status === "running" && run.step && run.seconds ? (run.seconds / run.step) * (run.steps - run.step) : 0;
  return `${run.step} of ${plural(run.steps, unit)}${run.stage ? `: ${run.stage}` : ""}${secondsLeft ? `, ${formatDuration(secondsLeft)} left` : ""}`;
}

export function runAction(run) {
  const command = (label, pending, path) =>
    button(label, async ({ currentTarget }) => {
      await request(path, { name: run.name });
      currentTarget.textContent = pending;
      currentTarget.disabled = true;
    });
  if (run.algorithm === "sweep") return false;
  if (run.status === "running") return command("Stop", "Stopping…", "/api/run/stop");
  if (run.status !== "finished" && (run.step || run.opens)) return command("Resume", "Resuming…", "/api/run/resume");
  return run.model === "policy" && element("a", { class: "button", href: `#/chat?${encodeURIComponent(run.name)}` }, "Chat");
}

export async function showRuns(view, signal) {
  let runs = [];
  const selected = new Set();
  const [intro, failures, head, body] = [note(), element("div"), element("tr"), element("tbody")];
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
  fill(view, element("div", { class: "page-header" }, element("h1", {}, "Runs"), row(newRun)), intro, failures, list);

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
      const text = [run.name, run.algorithm, shortModelName(run), run.status, run.verdict?.result, run.result].join(" ").toLowerCase();
      return words.every((word) => text.includes(word));
    };
    const order = (a, b) => (typeof a === "number" ? a - b : a.localeCompare(b, "en", { numeric: true }));
    const byColumn = (a, b) => direction * order(COLUMNS[column].key(a), COLUMNS[column].key(b));
    // The stages of a pipeline and the trials of a sweep follow its own row.
    const groups = runs.filter((run) => run.algorithm in GROUP_UNITS);
    const groupOf = (run) => groups.find((group) => run.name.startsWith(`${group.name}/`)) ?? run;
    const byGroup = (a, b) => byColumn(groupOf(a), groupOf(b)) || order(groupOf(a).name, groupOf(b).name);
    const shown = runs.filter(matches).sort((a, b) => byGroup(a, b) || groups.includes(b) - groups.includes(a) || byColumn(a, b));
    const header = ([name, { title }]) =>
      element("th", { scope: "col", "aria-sort": name === column && (direction > 0 ? "ascending" : "descending") }, button(title, () => sortBy(name)));
    sortMenu.value = column;
    fill(head, Object.entries(COLUMNS).map(header), element("td"));
    fill(body, shown.map((run) => runRow(run, runs, selected.has(run.name), () => toggle(run.name))));
    if (!shown.length) fill(body, element("tr", {}, element("td", { colspan: 6 }, note("No run matches the filter."))));
  }

  await poll("/api/runs", 2000, (result) => {
    runs = result.runs;
    list.hidden = !runs.length;
    const example = element("code", {}, "fairlead align model.path=MODEL data.path=FILE");
    const link = element("a", { href: "#/label" }, "label some responses");
    fill(intro, runs.length ? [`${plural(runs.length, "run")} in the folder `, element("code", {}, result.folder)] : [`There are no runs in ${result.folder} yet. Start one with "New run" or with `, example, ", or ", link, " and train on them."]);
    fill(failures, Object.entries(result.failed).map(([name, message]) => element("p", { class: "alert" }, element("b", {}, name), ` failed: ${message}`)));
    render();
  }, signal);
}

function runRow(run, runs, isSelected, onchange) {
  const hasPage = !(run.algorithm in GROUP_UNITS) && run.status !== "starting";
  const isComparable = hasPage || run.opens === run.name; // A pipeline with a result is a run of its own.
  const checkbox = element("input", { type: "checkbox", checked: isSelected, disabled: !isComparable, "aria-label": `Select ${run.name}`, onchange });
  const members = runs.filter((each) => each.name.startsWith(`${run.name}/`) && each.status !== "starting").map((each) => each.name);
  const href = hasPage || run.opens ? runUrl(run.opens ?? run.name) : members.length > 0 && `#/compare?${query({ name: members })}`;
  const name = element("div", {}, href ? element("a", { href }, run.name) : run.name, note(run.algorithm, run.task && " on the ", taskLink(run)));
  const progress = run.status === "running" && Boolean(run.steps) && element("progress", { max: run.steps, value: run.step, "aria-label": "Progress" });
  return element("tr", {},
    element("th", { scope: "row" }, element("div", { class: "run-name" }, checkbox, name)),
    element("td", { class: "model", title: run.base_model }, shortModelName(run)),
    element("td", { class: "date" }, formatDate(run.created)),
    element("td", {}, statusLabel(run), note(describeProgress(run)), progress),
    element("td", {}, verdictBadge(run.verdict), note(run.result)),
    element("td", { class: "action" }, runAction(run)),
  );
}
