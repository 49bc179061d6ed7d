// The form for labelling one comparison, which the pages for labels, reviews and blind votes share.
import { button, createToken, element, fill, markdown, note, plainText, promptImages, row, truncatedBadge } from "./common.js";

export const OTHER_CHOICES = { tie: "Equally good", bad: "Both bad", skip: "Skip" };
export const SHORTCUTS = { t: "tie", b: "bad", s: "skip" };
// Nobody can judge a comparison in less time, so an earlier vote was meant for the one before.
const MIN_MILLISECONDS_ON_SCREEN = 400;
const showsMarkdown = () => localStorage.getItem("markdown") === "true";
export const withKey = (key, label) => [element("kbd", {}, key), label];
const turnsOf = (prompt) => (typeof prompt === "string" ? [{ role: "user", content: prompt }] : prompt);

const renderText = (text, html) => (showsMarkdown() && text.trim() ? markdown(html) : plainText(text.trim() && text));

// Returns the form and a function that submits a choice. `onVote` receives the fields of the label, and `onType` those
// of its draft. `onRewrite` saves a response that was written on a repeat. With `isVoteOnly`, it offers only the responses and a tie.
export function comparisonForm(item, onVote, { hasShortcuts = false, isVoteOnly = false, extraButtons = [], onType = () => {}, onRewrite } = {}) {
  const token = createToken(); // By this, the server recognises a vote that is sent again because its reply was lost.
  const identity = { item: item.id, order: item.order, kind: item.kind };
  const readTexts = () => ({ ...identity, edited: edited.value.trim() || null, reason: reason.value.trim() || null });
  const textOptions = (...leavingKeys) => ({
    oninput: () => onType(readTexts()),
    onkeydown: (event) => leavingKeys.includes(event.key) && !event.isComposing && event.target.blur(), // Shortcuts then work again.
  });
  const edited = element("textarea", { rows: 3, "aria-label": "Your response", ...textOptions("Escape") }, item.edited);
  const reason = element("input", { class: "wide", value: item.reason, placeholder: "Reason (optional)", "aria-label": "Reason", ...textOptions("Escape", "Enter") });

  let isSeen = false;
  const choiceButtons = [];
  const vote = (choice) => isSeen && onVote({ choice, token, ...readTexts() });
  function choiceButton(key, label, choice, attributes) {
    const onClick = (event) => event.detail <= 1 && vote(choice); // The second click of a double click has a detail of 2.
    choiceButtons.push(button(hasShortcuts ? withKey(key, label) : label, onClick, { disabled: true, "data-choice": true, "aria-pressed": item.choice === choice && "true", ...attributes }));
    return choiceButtons.at(-1);
  }
  requestAnimationFrame(() => setTimeout(() => {
    isSeen = true;
    choiceButtons.forEach((each) => (each.disabled = false));
  }, MIN_MILLISECONDS_ON_SCREEN));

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
    richText(item.plain.prompt[index], item.html.prompt[index]),
  ]);
  const responses = item.answers.map((response, index) =>
    element("section", { class: `answer card${item.choice === index ? " chosen" : ""}`, "aria-label": `Response ${index + 1}` },
      element("p", { class: "who" }, `Response ${index + 1}`, response.finished === false && truncatedBadge()),
      richText(item.plain.answers[index], item.html.answers[index]),
      choiceButton(index + 1, "This one is better", index, { class: "main" }),
    ),
  );
  const otherChoices = Object.entries(isVoteOnly ? { t: "tie" } : SHORTCUTS).map(([key, choice]) => choiceButton(key, OTHER_CHOICES[choice], choice));
  const markdownSwitch = element("input", { type: "checkbox", checked: showsMarkdown(), onchange: () => {
    localStorage.setItem("markdown", markdownSwitch.checked);
    redraws.forEach((redraw) => redraw());
    markdownSwitch.blur(); // Shortcuts are ignored while a form control has the focus.
  } });

  // The box takes the focus with the click. The "toggle" event would come too late for the first letters.
  function toggleWriting(event) {
    event.preventDefault();
    const details = event.currentTarget.parentNode;
    details.open = !details.open;
    if (details.open) edited.focus();
  }

  function rewriteForm({ repeat, text }) {
    const read = (value = box.value) => ({ ...identity, kind: "rewrite", repeat, edited: value.trim() || null });
    const box = element("textarea", { rows: 3, oninput: () => onType(read()) }, text);
    return [
      element("label", { class: "field" }, "When this comparison came again, you wrote", box),
      row(button("Save this text", () => onRewrite(read())), button("Withdraw it", () => onRewrite(read("")))),
    ];
  }

  const node = element("div", {},
    element("div", { class: "question" }, prompt),
    element("div", { class: "answers" }, responses),
    element("div", { class: "row choices" }, otherChoices, extraButtons, !isVoteOnly && reason),
    row(
      !isVoteOnly && element("details", { class: "inner wide", open: Boolean(item.edited || item.also_written?.length) },
        element("summary", { onclick: toggleWriting }, "Write a better response"), edited, note("It is saved with your next choice and can be used for SFT."),
        (item.also_written ?? []).map(rewriteForm),
      ),
      element("label", { class: "switch small" }, markdownSwitch, "Render Markdown"),
    ),
  );
  return { node, vote };
}

// Replaces a comparison by the next one, which must be read from its beginning.
export function showFromTop(container, ...children) {
  fill(container, children);
  if (container.getBoundingClientRect().top < 0) container.scrollIntoView();
}
