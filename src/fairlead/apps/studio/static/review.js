// The Review page, on which labellers can correct their labels and return to comparisons that they skipped.
import { badge, button, element, fill, formatDate, guarded, labeller, note, plural, query, request, row, select } from "./common.js";
import { OTHER_CHOICES, comparisonForm, turnsOf } from "./comparison.js";
import { fetchTask, taskHeader } from "./label.js";

export async function showReview(view, name) {
  const task = await fetchTask(name);
  const [list, count] = [element("div"), note()];
  const filter = select({ all: "All labels", skipped: "Skipped only" }, { "aria-label": "Show", onchange: guarded(reload) });
  const more = button("Show more", () => load(list.children.length));
  fill(view, taskHeader(task, "Review", reload), row(filter, count), list, row(more));

  function reload() {
    return load(0);
  }

  async function load(offset) {
    const fields = { task: name, person: labeller(), offset, skipped: filter.value === "skipped" ? 1 : [] };
    const { total, items } = await request(`/api/history?${query(fields)}`);
    if (!offset) fill(list);
    list.append(...items.map(entry));
    count.textContent = total ? `${plural(total, "comparison")}, newest first. Open one to change its label.` : "There is nothing to review.";
    more.hidden = list.children.length >= total;
  }

  async function replaceLabel(label) {
    await request("/api/vote", { task: name, person: labeller(), replace: true, ...label });
    await reload();
  }

  function entry(item) {
    const outcome = typeof item.choice === "number"
      ? [badge("Chosen", "good"), " ", item.answers[item.choice].text]
      : item.choice === "skip" ? badge("Skipped", "warning") : badge(OTHER_CHOICES[item.choice]);
    const summary = element("summary", {},
      element("span", { class: "excerpt" }, String(turnsOf(item.prompt).at(-1).content ?? "").replace(/<\|image_\w+\|>/g, "[image] ")),
      element("span", { class: "excerpt muted" }, outcome),
      element("span", { class: "small date" }, formatDate(item.created)),
    );
    return element("details", { class: "entry" }, summary, comparisonForm(item, replaceLabel).node);
  }

  await reload();
}
