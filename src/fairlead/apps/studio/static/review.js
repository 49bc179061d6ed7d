// The Review page, on which labellers can correct their labels and return to comparisons that they skipped.
import { author, badge, button, element, fill, formatDate, guarded, labeller, note, plural, query, request, row, select } from "./common.js";
import { OTHER_CHOICES, comparisonForm } from "./comparison.js";
import { saveDraft, saveLabel, sendDrafts } from "./drafts.js";
import { fetchTask, taskHeader } from "./label.js";

export async function showReview(view, name) {
  const task = await fetchTask(name);
  const [list, count] = [element("div"), note()];
  const filter = select({ all: "All labels", skipped: "Skipped only" }, { "aria-label": "Show", onchange: guarded(reload) });
  const more = button("Show more", (event) => event.detail <= 1 && load(oldest));
  let oldest = null; // The action of the last entry. A page continues after it, whatever has been labelled since.
  let latestRequest = 0;
  let isSaving = false;
  fill(view, taskHeader(task, "Review", reload), row(filter, count), list, row(more));

  function reload() {
    return load(null);
  }

  async function load(before) {
    const number = ++latestRequest;
    const fields = { task: name, person: labeller(), before: before ?? [], skipped: filter.value === "skipped" ? 1 : [] };
    await sendDrafts();
    const { total, items } = await request(`/api/history?${query(fields)}`);
    if (number !== latestRequest) return;
    if (before === null) fill(list);
    list.append(...items.map(entry));
    oldest = items.at(-1)?.action ?? before;
    count.textContent = total ? `${plural(total, "comparison")}, newest first. Open one to change its label.` : "There is nothing to review.";
    more.hidden = !items.length || list.children.length >= total;
  }

  async function save(path, label) {
    if (isSaving) return;
    isSaving = true;
    try {
      await saveLabel(path, { task: name, ...author(), ...label });
      await reload();
    } finally {
      isSaving = false;
    }
  }

  function entry(item) {
    const outcome = typeof item.choice === "number"
      ? [badge("Chosen", "good"), " ", item.plain.answers[item.choice]]
      : item.choice === "skip" ? badge("Skipped", "warning") : badge(OTHER_CHOICES[item.choice]);
    const summary = element("summary", {},
      element("span", { class: "excerpt" }, item.plain.prompt.at(-1)),
      element("span", { class: "excerpt muted" }, item.has_draft && [badge("Unsaved text", "warning"), " "], outcome),
      element("span", { class: "small date" }, formatDate(item.created)),
    );
    const options = { onType: (draft) => saveDraft({ task: name, ...author(), ...draft }), onRewrite: (texts) => save("/api/rewrite", texts) };
    return element("details", { class: "entry" }, summary, comparisonForm(item, (label) => save("/api/vote", label), options).node);
  }

  await reload();
}
