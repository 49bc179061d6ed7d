// The page on which a task is labelled, by keyboard or with buttons.
import { button, element, fill, formatNumber, guarded, isTyping, labeller, note, percent, plural, query, request, row, section, table, taskUrl, user } from "./common.js";
import { SHORTCUTS, comparisonForm, withKey } from "./comparison.js";
import { describeProgress } from "./runs.js";
import { exportSection, orderingForm, renameSection, taskForm, trainingSection } from "./tasks.js";

const MAX_SECONDS_PER_LABEL = 300; // A longer time means that the labeller took a break.

// What the round of a busy task is doing. Only the owner of the studio may list runs.
async function describeActivity(task) {
  const { runs } = await request("/api/runs");
  const run = runs.find((each) => each.task === task && ["starting", "running"].includes(each.status));
  if (!run) return "The models are loading or generating responses";
  if (!run.step) return `Preparing to train ${run.name}`;
  return run.step < run.steps ? `Training ${run.name}: ${describeProgress(run)}` : `Checking the responses of ${run.name}`;
}

export async function fetchTask(name) {
  const task = (await request(`/api/tasks?${query({ person: labeller() })}`)).find((task) => task.name === name);
  if (!task) throw new Error(`There is no task named "${name}". Choose one on the Label page.`);
  return task;
}

// The title, the tabs and the labeller's name. `onRename` runs when the owner enters a different name.
export function taskHeader(task, activeTab, onRename) {
  const name = element("input", { value: labeller(), disabled: Boolean(user.name), size: 12, "aria-label": "Your name", onchange: guarded(() => {
    localStorage.setItem("person", name.value.trim());
    name.blur();
    return onRename();
  }) });
  const tab = (title, suffix) => element("a", { href: taskUrl(task.name) + suffix, "aria-current": title === activeTab && "page" }, title);
  return [
    element("div", { class: "page-header" }, element("h1", {}, task.name), element("label", { class: "switch small" }, "Labelling as", name)),
    Boolean(task.guidelines) && element("p", { class: "guidelines" }, task.guidelines),
    element("nav", { class: "tabs", "aria-label": "Task" }, tab("Label", ""), tab("Review", "/review"), !user.name && tab("Results", "/results")),
  ];
}

export async function showLabelling(view, name, signal) {
  let task = await fetchTask(name);
  let current = null;
  let isSaving = false;
  let retryTimer = 0;
  const session = { labels: 0, seconds: 0 };
  const [content, agreement, progress] = [element("div"), element("div"), element("progress", { "aria-label": "Progress" })];
  const counter = element("p", { class: "small", "aria-live": "polite" });
  fill(view,
    taskHeader(task, "Label", reload),
    element("div", { class: "counter" }, progress, counter),
    content,
    !user.name && [
      trainingSection(name),
      section("Add comparisons", taskForm(name, reload)),
      section("Order of comparisons", orderingForm(name, () => fetchTask(name), reload)),
      exportSection(name),
      renameSection(name),
    ],
    section("Agreement between labellers", agreement, () => showAgreement(agreement, name)),
  );

  async function reload() {
    const item = await request("/api/next", { task: name, person: labeller() });
    task = await fetchTask(name); // Fetched second, so that the counts include comparisons that have just arrived.
    if (!item && task.is_busy && !user.name) task.activity = await describeActivity(name);
    show(item);
  }

  async function undo() {
    const { item } = await request("/api/undo", { task: name, person: labeller() });
    if (item === null) throw new Error("You have no label to undo.");
    await reload();
    counter.append(". Your last label was undone.");
  }

  function show(item) {
    const pace = session.labels >= 5 ? ` (${Math.round((3600 * session.labels) / session.seconds)} per hour)` : "";
    const identical = task.identical ? `. The responses to ${plural(task.identical, "prompt")} were identical and are not shown` : "";
    counter.textContent = `${task.done} of ${plural(task.items, "comparison")} done${pace}, ${plural(task.labels, "label")} in total${identical}`;
    Object.assign(progress, { max: task.items || 1, value: task.done });
    clearTimeout(retryTimer);
    const undoButton = button(withKey("u", "Undo"), undo);
    if (!item) {
      current = null;
      const idle = task.items ? "You have labelled every comparison." : "This task has no comparisons yet. Add some below.";
      const message = task.problem ?? (task.is_busy ? `${task.activity ?? "The models are training or generating responses"}. New comparisons will appear here.` : idle);
      if (content.querySelector(".notice p")?.textContent !== message) {
        const results = !user.name && element("a", { class: "button", href: `${taskUrl(name)}/results` }, "See the results");
        fill(content, element("div", { class: "notice card" }, element("p", {}, message), task.done > 0 && row(results, undoButton)));
      }
      retryTimer = setTimeout(() => signal.aborted || reload().catch(() => show(null)), 1000); // More may be added.
      return;
    }
    const shownAt = performance.now();
    const save = async (label) => {
      if (isSaving) return;
      isSaving = true;
      try {
        const seconds = (performance.now() - shownAt) / 1000;
        const next = await request("/api/vote", { task: name, person: labeller(), seconds, ...label });
        const numLabels = label.choice === "skip" ? 0 : 1;
        task.done += item.is_repeat ? 0 : 1;
        task.labels += numLabels;
        session.labels += numLabels;
        session.seconds += Math.min(seconds, MAX_SECONDS_PER_LABEL);
        if (task.is_busy) task = await fetchTask(name);
        show(next);
      } finally {
        isSaving = false;
      }
    };
    current = { item, ...comparisonForm(item, save, { hasShortcuts: true, extraButtons: [undoButton] }) };
    fill(content, current.node);
  }

  addEventListener("keydown", (event) => {
    if (isTyping(event)) return;
    const choice = /^[1-4]$/.test(event.key) && event.key <= current?.item.answers.length ? event.key - 1 : SHORTCUTS[event.key];
    if (event.key === "u") guarded(undo)(event);
    else if (current && choice !== undefined) guarded(() => current.vote(choice))(event);
  }, { signal });
  await reload();
}

async function showAgreement(container, task) {
  const { people, alpha } = await request(`/api/quality?${query({ task })}`);
  const rows = Object.entries(people).map(([name, stats]) => [
    name, stats.labels, stats.hourly && Math.round(stats.hourly), formatNumber(stats.seconds), percent(stats.longest),
    stats.repeats ? `${percent(stats.same_again)} of ${stats.repeats}` : "",
  ]);
  const interval = alpha.low === null ? "" : ` (95 % interval ${formatNumber(alpha.low)} to ${formatNumber(alpha.high)})`;
  fill(container,
    rows.length > 0 && table(["Labeller", "Labels", "Per hour", "Median seconds", "Chose the longest", "Same label on repeat"], rows),
    note(alpha.mean === null
      ? "Agreement can be measured once two people have labelled the same comparisons."
      : `Krippendorff's alpha is ${formatNumber(alpha.mean)}${interval} over ${plural(alpha.n, "comparison")}. A value of 1 is perfect agreement, and 0 is chance.`),
  );
}
