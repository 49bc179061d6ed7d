// The page on which a task is labelled, by keyboard or with buttons.
import { alert, author, button, createToken, element, fill, fillIfChanged, formatNumber, guarded, labeller, linkButton, listenForShortcuts, loadPerson, note, percent, plural, poll, query, readDraft, request, row, section, table, taskUrl, user, writeDraft } from "./common.js";
import { SHORTCUTS, comparisonForm, showFromTop, withKey } from "./comparison.js";
import { saveDraft, saveLabel, sendDrafts } from "./drafts.js";
import { runCard } from "./runs.js";
import { exportSection, guidelinesSection, orderingForm, renameSection, taskForm, trainingSection } from "./tasks.js";

const MAX_SECONDS_PER_LABEL = 300; // A longer time means that the labeller took a break.

export const taskPath = (name) => `/api/task?${query({ task: name, person: labeller() })}`;
export const fetchTask = (name) => request(taskPath(name));
export const roundUrl = (task, round) => `${taskUrl(task)}?${query({ round })}`;

// What a task is waiting for: its unfinished rounds, and its job. Only the owner receives these.
export function activityCards(task, refresh) {
  const { job, awaited = [] } = task;
  const action = (label, verb) => button(label, () => request(`/api/task/${verb}`, { task: task.name }).then(refresh));
  const outcome = { running: "is in progress", stopped: "was stopped", failed: "has failed" }[job?.status];
  return [
    awaited.map((run) => runCard(run, refresh, () => request("/api/round/dismiss", { task: task.name, name: run.name }).then(refresh))),
    job && element("section", { class: "activity card" },
      row(element("b", { class: "wide" }, `${job.activity} ${outcome}.`), job.status === "running" ? action("Stop", "stop") : [action("Resume", "resume"), action("Discard", "discard")]),
      Boolean(job.error) && alert(job.error),
    ),
  ];
}

// The title, the tabs and the labeller's name. `onRename` runs when the owner enters a different name.
export function taskHeader(task, activeTab, onRename) {
  const name = element("input", { value: labeller(), disabled: Boolean(user.name), size: 12, "aria-label": "Your name", onchange: guarded(() => {
    for (const storage of [sessionStorage, localStorage]) storage.setItem("person", name.value.trim());
    loadPerson();
    name.blur();
    return onRename();
  }) });
  const tab = (title, suffix) => element("a", { href: taskUrl(task.name) + suffix, "aria-current": title === activeTab && "page" }, title);
  return [
    element("div", { class: "page-header" }, element("h1", {}, task.name), element("label", { class: "switch small" }, "Labelling as", name)),
    element("p", { class: "guidelines", hidden: !task.guidelines }, task.guidelines),
    element("nav", { class: "tabs", "aria-label": "Task" }, tab("Label", ""), tab("Review", "/review"), !user.name && tab("Results", "/results")),
  ];
}

// `round` limits the page to the comparisons of one round. By default, that is the newest one that is not done.
export async function showLabelling(view, name, round, signal) {
  let task = await fetchTask(name);
  let current = null;
  let isSaving = false;
  let undoToken = null; // It stays the same until the server has confirmed an undo, so a lost reply cannot undo two labels.
  let isChosen = round !== null;
  const session = { labels: 0, seconds: 0 };
  const [activity, content, agreement, added] = [element("div"), element("div"), element("div"), element("div", { role: "status" })];
  const [progress, counter] = [element("progress", { "aria-label": "Progress" }), element("p", { class: "small", "aria-live": "polite" })];
  const scope = element("select", { "aria-label": "Comparisons", onchange: guarded(() => chooseRound(scope.value)) });
  const showAccount = (lines) => fill(added, lines?.length > 0 && element("section", { class: "activity card" }, lines.map((line) => note(line))));
  const redoButton = button(withKey("r", "Redo"), () => redo(), { hidden: true });
  const adding = !user.name && section("Add comparisons", taskForm(name, (account) => (showAccount(account), added.scrollIntoView({ block: "nearest" }), refresh())));
  const agreementSection = section("Agreement between labellers", agreement, () => showAgreement(agreement, name));
  fill(view,
    taskHeader(task, "Label", reload),
    added,
    activity,
    element("div", { class: "counter" }, progress, counter, scope),
    content,
    !user.name && [
      trainingSection(name),
      adding,
      section("Order of comparisons", orderingForm(name, () => refresh())),
      guidelinesSection(task, () => refresh()),
      exportSection(name),
      renameSection(task.name),
    ],
    agreementSection,
  );
  showAccount(readDraft(`account ${name}`));
  writeDraft(`account ${name}`, null);
  if (adding && readDraft(`adding ${name}`)) {
    adding.open = true;
    writeDraft(`adding ${name}`, null);
  }

  const fields = () => ({ task: name, ...author(), round });
  const fetchNext = () => sendDrafts().then(() => request("/api/next", fields())); // One with a draft comes first.

  async function reload() {
    await refresh();
    show(await fetchNext());
  }

  function chooseRound(choice) {
    [round, isChosen] = [choice, true];
    history.replaceState(null, "", roundUrl(task.name, round));
    scope.blur();
    showCounts();
    return reload();
  }

  function showCounts() {
    if (!isChosen && !current) round = task.rounds.findLast(({ done, items }) => done < items)?.name ?? round;
    const { done, items } = task.rounds.find((each) => each.name === round) ?? task;
    const pace = session.labels >= 5 ? ` (${Math.round((3600 * session.labels) / session.seconds)} per hour)` : "";
    const identical = task.identical ? `. The responses to ${plural(task.identical, "prompt")} were identical and are not shown` : "";
    counter.textContent = `${done} of ${plural(items, "comparison")} done${pace}, ${plural(task.labels, "label")} in total${identical}`;
    Object.assign(progress, { max: items || 1, value: done });

    const names = task.rounds.map((each) => each.name);
    fillIfChanged(scope, names, () => ["", ...names].map((value) => element("option", { value }, value ? `Only ${value}` : "All comparisons")));
    Object.assign(scope, { value: round ?? "", hidden: !names.length });
  }

  // Only one vote or undo is on its way at a time, so each applies to what the person was looking at.
  async function exclusively(action) {
    if (isSaving) return;
    isSaving = true;
    try {
      await action();
    } finally {
      isSaving = false;
    }
  }

  const undo = () => exclusively(async () => {
    await sendDrafts();
    const item = await request("/api/undo", { ...fields(), token: (undoToken ??= createToken()) });
    show(item, item.kind === "correction" ? "Your correction was undone. This is your earlier label." : "Your last label was undone.");
    await refresh();
  });

  const redo = () => exclusively(async () => {
    await sendDrafts();
    show(await request("/api/redo", fields()), "The label that you undid was saved again.");
    await refresh();
  });

  const save = (label, seconds) => exclusively(async () => {
    const next = await saveLabel("/api/vote", { ...fields(), seconds, ...label });
    session.labels += label.choice === "skip" ? 0 : 1;
    session.seconds += Math.min(seconds, MAX_SECONDS_PER_LABEL);
    fill(added);
    show(next);
    await refresh();
  });

  function show(item, message = null) {
    [current, undoToken, content.renderedKey] = [null, null, null];
    if (!item) return showNotice();

    const shownAt = performance.now();
    const onVote = (label) => save(label, (performance.now() - shownAt) / 1000);
    const onType = (draft) => saveDraft({ ...fields(), ...draft });
    const discard = () => onType({ item: item.id, order: item.order, kind: item.kind }).then(reload);
    const isCorrection = item.kind === "correction";
    const keep = isCorrection && button(item.has_draft ? "Discard the draft" : "Keep this label", discard);
    if (isCorrection && item.has_draft) message ??= "You have labelled this comparison and changed its text since. Choose again to save the text.";
    current = { item, ...comparisonForm(item, onVote, { hasShortcuts: true, extraButtons: [button(withKey("u", "Undo"), undo), redoButton, keep], onType }) };
    showFromTop(content, message && element("p", { class: "small undone", role: "status" }, message), current.node);
  }

  function showNotice() {
    const hasOthers = Boolean(round) && task.done < task.items;
    const finished = round ? `You have labelled every comparison of ${round}.` : "You have labelled every comparison.";
    const idle = task.items ? finished : `This task has no comparisons yet.${user.name ? "" : " Add some below."}`;
    const message = task.is_busy && !hasOthers ? "The models are training or generating responses. New comparisons will appear here." : idle;
    fillIfChanged(content, [message, hasOthers, task.done > 0], () => element("div", { class: "notice card" },
      element("p", {}, message),
      task.done > 0 && row(
        user.name ? linkButton("Back to your tasks", "#/label") : linkButton("See the results", `${taskUrl(name)}/results`),
        hasOthers && button("Label the other comparisons", () => chooseRound("")),
        button(withKey("u", "Undo"), undo),
        redoButton,
      ),
    ));
  }

  listenForShortcuts((key) => {
    const choice = /^[1-9]$/.test(key) && key <= current?.item.answers.length ? key - 1 : SHORTCUTS[key];
    return { u: undo, r: task.can_redo && redo }[key] || (choice !== undefined && (() => current?.vote(choice)));
  }, signal);

  const refresh = await poll(() => taskPath(name), 2000, async (result, update) => {
    task = result;
    view.querySelector("h1").textContent = task.name;
    Object.assign(view.querySelector(".guidelines"), { textContent: task.guidelines, hidden: !task.guidelines });
    redoButton.hidden = !task.can_redo;
    showCounts();
    if (agreementSection.open) showAgreement(agreement, name).catch(() => {}); // The poll reports a lost connection.
    fillIfChanged(activity, [task.job, task.awaited], () => activityCards(task, update));
    if (current) return;

    // Comparisons may have arrived. The one on the screen is never replaced.
    const next = await fetchNext();
    if (!current) next ? show(next) : showNotice();
  }, signal);
  if (adding?.open) adding.scrollIntoView();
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
      ? alpha.n ? `Everyone gave the same label to all ${plural(alpha.n, "shared comparison")}, and nobody preferred a response.` : "Agreement can be measured once two people have labelled the same comparisons."
      : `Krippendorff's alpha is ${formatNumber(alpha.mean)}${interval} over ${plural(alpha.n, "comparison")}. A value of 1 is perfect agreement, and 0 is chance.`),
  );
}
