// Chat with one model, or with two whose responses are compared. The server keeps the conversation, and the URL names it.
import { alert, author, button, element, field, fill, fillIfChanged, form, formValues, formatNumber, guarded, isTyping, markdown, note, plainText, poll, query, request, row, showError, truncatedBadge } from "./common.js";
import { withKey } from "./comparison.js";
import { shortModelName } from "./runs.js";

const CHOICE_KEYS = { 1: 0, 2: 1, t: "tie" };
const create = async (settings, exchanges = []) => (await request("/api/chats", { settings, exchanges })).id;

// A link with `models` begins a conversation with them. Otherwise, the latest conversation continues.
async function findConversation(models, defaultModel, folder) {
  const earlier = JSON.parse(localStorage.getItem(`chat:${folder}`)); // Version 0.5 kept its one conversation here.
  if (earlier?.exchanges?.length) await create(earlier.settings, earlier.exchanges);
  localStorage.removeItem(`chat:${folder}`);

  if (models.length) return create({ model: models[0], other: models[1] ?? "" });
  return (await request("/api/chats"))[0]?.id ?? create({ model: defaultModel });
}

export async function showChat(view, id, models, signal) {
  const { runs, folder } = await request("/api/runs");
  const namesOf = (role) => runs.filter((run) => run.model === role).map((run) => run.name);
  const latest = runs.find((run) => run.model === "policy");
  id ||= await findConversation(models, latest?.best?.name ?? latest?.name ?? "", folder);
  if (signal.aborted) return;
  history.replaceState(null, "", `#/chat/${id}`);

  let conversation = null;
  let saving = Promise.resolve();
  const unsaved = new Map(); // The settings that are on their way to the server, which must not overwrite them.
  const act = (verb, fields = {}) => request(`/api/chat/${verb}`, { id, ...fields });

  const others = element("select", { "aria-label": "Conversation", onchange: () => (location.hash = `#/chat/${others.value}`) });
  const settings = form(() => {}, [
    field("model", "Model", { list: "policies", placeholder: "A run name, path or Hub ID" }),
    field("other", "Compare with (optional)", { list: "policies" }),
    field("reward", "Reward model (optional)", { list: "rewards" }),
    element("div", { class: "fields" },
      field("temperature", "Temperature", { type: "number", min: 0, max: 2, step: "any", placeholder: "The model's own" }),
      field("max_new_tokens", "Max new tokens", { type: "number", min: 1 }),
    ),
    field("system", "System prompt (optional)", { rows: 3 }),
    Object.entries({ policies: "policy", rewards: "reward" }).map(([list, role]) => element("datalist", { id: list }, namesOf(role).map((value) => element("option", { value })))),
  ], { class: "chat-settings card" });
  settings.addEventListener("input", ({ target: { name, value } }) => {
    unsaved.set(name, value);
    saving = saving.then(guarded(() => act("settings", { settings: { [name]: value } })));
  });

  const transcript = element("div", { class: "transcript" });
  const input = element("textarea", { name: "text", rows: 2, "aria-label": "Message", placeholder: "Write a message. Enter sends it, and Shift+Enter adds a line." });
  const sendButton = element("button", { class: "main" }, "Send");
  const stopButton = button("Stop", () => act("stop"), { disabled: true });
  const composer = form(submit, [input, row(sendButton, stopButton)], { class: "composer" });
  const saveDraft = () => act("draft", { text: input.value }).catch((error) => showError(`Your text is not stored yet: ${error.message}`));
  input.addEventListener("input", () => (saving = saving.then(saveDraft)));
  const begin = async () => (location.hash = `#/chat/${await create(formValues(settings))}`);
  const remove = async () => confirm("Delete this conversation? The labels that you gave in it are kept.") && act("delete").then(() => (location.hash = "#/chat"));

  const changeChoice = async (verb, fields) => {
    await act(verb, { ...author(), exchange: conversation.exchanges.length - 1, ...fields });
    await refresh();
    input.focus();
  };
  const choose = (choice) => changeChoice("choose", { choice });

  async function submit({ text }) {
    if (!text.trim() || conversation.is_generating || !settings.reportValidity()) return;
    await saving;
    await act("send", { text: text.trim(), settings: formValues(settings) });
    if (input.value === text) input.value = "";
    input.dispatchEvent(new Event("input", { bubbles: true })); // This clears the draft.
    await refresh();
    composer.scrollIntoView({ block: "nearest" });
  }

  async function render(result) {
    const isNewExchange = result.exchanges.length !== conversation?.exchanges.length;
    if (!conversation) input.value = result.draft ?? "";
    conversation = result;
    for (const [name, value] of Object.entries(result.settings)) {
      if (unsaved.get(name) === value) unsaved.delete(name);
      if (!unsaved.has(name) && settings.elements[name].value !== value) settings.elements[name].value = value;
    }
    [sendButton.disabled, stopButton.disabled] = [result.is_generating, !result.is_generating];
    result.exchanges.forEach((exchange, index) => {
      const isLast = index === result.exchanges.length - 1;
      const isLive = result.is_generating && isLast;
      const onUndo = isLast && exchange.label && (() => changeChoice("undo"));
      const node = transcript.children[index] ?? transcript.appendChild(element("div", { class: "turn" }));
      fillIfChanged(node, [exchange, isLive, isLast], () => exchangeView(exchange, isLive, choose, onUndo));
    });
    if (!isNewExchange) return;

    const listed = (await request("/api/chats")).filter((each) => each.title !== null || each.id === id);
    fill(others, listed.map((each) => element("option", { value: each.id, selected: each.id === id }, each.title === null ? "This conversation" : `${shortModelName({ base_model: each.model })}: ${each.title}`)));
  }

  const refresh = await poll(`/api/chat?${query({ id })}`, () => (conversation?.is_generating ? 150 : 1500), render, signal);
  fill(view,
    element("div", { class: "page-header" }, element("h1", {}, "Chat"), row(others, button("New conversation", begin), button("Delete", remove))),
    element("div", { class: "chat" }, settings, element("div", {}, transcript, composer)),
  );
  input.addEventListener("keydown", (event) => {
    if (event.key !== "Enter" || event.shiftKey || event.isComposing) return;
    event.preventDefault();
    composer.requestSubmit();
  });

  // Every key belongs to the message, which may begin with a digit. Only the key that follows Escape can choose.
  let followsEscape = false;
  addEventListener("pointerdown", () => (followsEscape = false), { signal });
  addEventListener("keydown", (event) => {
    const awaitsChoice = conversation.exchanges.at(-1)?.awaits_choice;
    const isChoice = followsEscape && awaitsChoice && event.key in CHOICE_KEYS;
    followsEscape = awaitsChoice && event.key === "Escape" && !event.isComposing;
    if (followsEscape) input.blur();
    else if (isTyping(event) || event.key.length > 1 || event.key === " ") return;
    else if (isChoice) guarded(() => choose(CHOICE_KEYS[event.key]))(event);
    else input.focus();
  }, { signal });
  input.focus({ preventScroll: true });
}

// The server withholds the names and the figures of responses that await a choice.
function exchangeView({ messages, responses, chosen, error, awaits_choice: isBlind }, isLive, onChoose, onUndo) {
  const cards = responses.map(({ model, plain, html, finished, done, tokens, speed, score }, index) => {
    const facts = [model, tokens && `${tokens} tokens`, speed && `${formatNumber(speed)} tokens/s`, score != null && `reward ${formatNumber(score)}`];
    return element("section", { class: `answer card${chosen === index ? " chosen" : ""}`, "aria-label": `Response ${index + 1}` },
      html && !isBlind ? markdown(html) : plainText(plain || (isLive ? "…" : "")), // A vote is on exactly what was written.
      !isLive && !finished && element("p", {}, done ? truncatedBadge() : "(stopped)"),
      note(facts.filter(Boolean).join(" · ")),
      isBlind && button(withKey(index + 1, "This one is better"), () => onChoose(index)),
    );
  });
  const hasText = responses.some(({ text }) => text);
  return [
    element("div", { class: "question" }, plainText(messages.at(-1).content)),
    (hasText || !error) && element("div", { class: "answers" }, cards),
    isBlind && row(button(withKey("t", "Equally good"), () => onChoose("tie")), note("The order is random. To choose with a key, press Esc first.")),
    (chosen === "tie" || onUndo) && row(chosen === "tie" && note("You found them equally good."), onUndo && button("Undo", onUndo)),
    Boolean(error) && alert(error),
  ];
}
