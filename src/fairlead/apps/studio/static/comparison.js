// The form for labelling one comparison, which the pages for labels, reviews and blind votes share.
import { button, element, fill, markdown, note, plainText, promptImages, row, truncatedBadge } from "./common.js";

export const OTHER_CHOICES = { tie: "Equally good", bad: "Both bad", skip: "Skip" };
export const SHORTCUTS = { t: "tie", b: "bad", s: "skip" };
const showsRawText = () => localStorage.getItem("raw") === "true";
export const withKey = (key, label) => [element("kbd", {}, key), label];
export const turnsOf = (prompt) => (typeof prompt === "string" ? [{ role: "user", content: prompt }] : prompt);

function renderText(text, html) {
  if (!text.trim()) return plainText("");
  return showsRawText() ? element("pre", { class: "source" }, text) : markdown(html);
}

// Returns the form and a function that submits a choice. `onVote` receives the fields of the label.
// With `isVoteOnly`, it offers only the responses and a tie.
export function comparisonForm(item, onVote, { hasShortcuts = false, isVoteOnly = false, extraButtons = [] } = {}) {
  const edited = element("textarea", { rows: 3, "aria-label": "Your response" }, item.edited);
  const reason = element("input", { class: "wide", value: item.reason, placeholder: "Reason (optional)", "aria-label": "Reason" });
  const vote = (choice) =>
    onVote({ item: item.id, order: item.order, choice, edited: edited.value.trim() || null, reason: reason.value.trim() || null });
  const choiceButton = (key, label, choice, attributes) =>
    button(hasShortcuts ? withKey(key, label) : label, () => vote(choice), { "aria-pressed": item.choice === choice && "true", ...attributes });

  const redraws = [];
  function richText(text, html) {
    const container = element("div", { class: "text" }, renderText(text, html));
    redraws.push(() => fill(container, renderText(text, html)));
    return container;
  }

  const turns = turnsOf(item.prompt);
  const prompt = turns.map((turn, index) => [
    element("p", { class: "who" }, turns.length > 1 ? turn.role : "Prompt"),
    ...promptImages(item.images?.[index]),
    richText(String(turn.content ?? ""), item.html.prompt[index]),
  ]);
  const responses = item.answers.map((response, index) =>
    element("section", { class: `answer card${item.choice === index ? " chosen" : ""}`, "aria-label": `Response ${index + 1}` },
      element("p", { class: "who" }, `Response ${index + 1}`, response.finished === false && truncatedBadge()),
      richText(response.text, item.html.answers[index]),
      choiceButton(index + 1, "This one is better", index, { class: "main" }),
    ),
  );
  const otherChoices = Object.entries(isVoteOnly ? { t: "tie" } : SHORTCUTS).map(([key, choice]) => choiceButton(key, OTHER_CHOICES[choice], choice));
  const rawSwitch = element("input", { type: "checkbox", checked: showsRawText(), onchange: () => {
    localStorage.setItem("raw", rawSwitch.checked);
    redraws.forEach((redraw) => redraw());
    rawSwitch.blur(); // Shortcuts are ignored while a form control has the focus.
  } });
  const node = element("div", {},
    element("div", { class: "question" }, prompt),
    element("div", { class: "answers" }, responses),
    element("div", { class: "row choices" }, otherChoices, extraButtons, !isVoteOnly && reason),
    row(
      !isVoteOnly && element("details", { class: "inner wide", open: Boolean(item.edited) },
        element("summary", {}, "Write a better response"), edited, note("It is saved with your next choice and can be used for SFT."),
      ),
      element("label", { class: "switch small" }, rawSwitch, "Show raw text"),
    ),
  );
  return { node, vote };
}
