// The page on which a person votes blindly between a run's model and its starting model.
import { alert, button, element, fill, form as buildForm, listenForShortcuts, note, query, request, row, runUrl, showError } from "./common.js";
import { comparisonForm, showFromTop, withKey } from "./comparison.js";
import { PROMPT_ROLES, filePicker } from "./files.js";

const KEYS = { 1: 0, 2: 1, t: "tie" };
const TONES = { improved: "good", worse: "bad" };

export async function showVoting(view, name, signal) {
  let form = null;
  let isSaving = false;
  const [content, counter] = [element("div"), element("p", { class: "small", "aria-live": "polite" })];
  fill(view,
    element("div", { class: "page-header" }, element("h1", {}, `Blind votes on ${name}`), row(element("a", { class: "button", href: runUrl(name) }, "Back to the run"))),
    note("One response is from before training and one from after it, in random order. Voting stops as soon as the result is clear."),
    counter,
    content,
  );

  async function send(action, fields = {}) {
    if (isSaving) return;
    isSaving = true;
    try {
      show(await request(`/api/ballot/${action}`, { name, ...fields }));
    } catch (error) {
      // The vote may have been stored although its reply was lost, so the page shows the pair that is really next.
      if (action !== "open") await request(`/api/ballot?${query({ name })}`).then(show, () => {});
      throw error;
    } finally {
      isSaving = false;
    }
  }

  function promptsForm() {
    const picker = filePicker(PROMPT_ROLES, `ballot ${name}`);
    const submit = () => picker.submit((data) => send("open", data), { isRequired: true });
    return buildForm(submit, [picker.node, row(element("button", { class: "main" }, "Continue with these prompts"))]);
  }

  function show({ item, done, total, votes, is_final: isFinal, problem }) {
    const undoButton = button(withKey("u", "Undo"), () => send("undo"), { disabled: !done });
    form = item && comparisonForm(item, (label) => send("vote", label), { hasShortcuts: true, isVoteOnly: true, extraButtons: [undoButton] });
    counter.textContent = item ? `Pair ${done + 1} of at most ${total}` : "";
    if (form) return showFromTop(content, form.node);
    if (votes) {
      return fill(content, element("section", { class: `verdict card ${TONES[votes.result] ?? "neutral"}` },
        element("p", {}, votes.text),
        !isFinal && element("p", {}, "No pair is left. You can continue with prompts that the run has not seen."),
      ), Boolean(problem) && alert(problem), !isFinal && promptsForm());
    }
    fill(content, element("div", { class: "notice card" }, element("p", {}, problem ?? "Both models are responding to the prompts. The first pair will appear here.")), Boolean(problem) && promptsForm());
    const refresh = () => request(`/api/ballot?${query({ name })}`).then(show, (error) => showError(error.message));
    if (!problem) setTimeout(() => signal.aborted || refresh(), 1000);
  }

  listenForShortcuts((key) => form && (key === "u" ? () => send("undo") : key in KEYS && (() => form.vote(KEYS[key]))), signal);
  await send("open");
}
