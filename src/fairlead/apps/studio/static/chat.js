// Chat with one model, or with two whose responses are compared. The conversation is kept in localStorage.
import { asPost, button, element, field, fill, formValues, formatNumber, guarded, isTyping, labeller, markdown, note, plainText, request, row, send, truncatedBadge } from "./common.js";
import { withKey } from "./comparison.js";

export async function showChat(view, requestedModel, signal) {
  const { runs, folder } = await request("/api/runs");
  const storageKey = `chat:${folder}`;
  const namesOf = (role) => runs.filter((run) => run.model === role).map((run) => run.name);
  const saved = JSON.parse(localStorage.getItem(storageKey)) ?? {};
  // An exchange has the `messages` that were sent, the `responses`, and the index of the `chosen` one, if any.
  let { exchanges = [], seed = 0 } = saved;
  let generation = null;

  const settings = element("form", { class: "chat-settings card", oninput: save, onsubmit: (event) => event.preventDefault() },
    field("model", "Model", { list: "policies", placeholder: "A run name, path or Hub ID" }),
    field("other", "Compare with (optional)", { list: "policies" }),
    field("reward", "Reward model (optional)", { list: "rewards" }),
    element("div", { class: "fields" },
      field("temperature", "Temperature", { type: "number", min: 0, max: 2, step: 0.1 }),
      field("max_new_tokens", "Max new tokens", { type: "number", min: 1 }),
    ),
    field("system", "System prompt (optional)", { rows: 3 }),
    Object.entries({ policies: "policy", rewards: "reward" }).map(([id, role]) =>
      element("datalist", { id }, namesOf(role).map((value) => element("option", { value }))),
    ),
  );
  const initial = { model: namesOf("policy")[0] ?? "", temperature: 0.7, max_new_tokens: 256, ...saved.settings };
  if (requestedModel) initial.model = requestedModel;
  for (const [name, value] of Object.entries(initial)) settings.elements[name].value = value;

  const transcript = element("div", { class: "transcript" });
  const input = element("textarea", { rows: 2, "aria-label": "Message", placeholder: "Write a message. Enter sends it, and Shift+Enter adds a line." });
  const sendButton = element("button", { class: "main" }, "Send");
  const stopButton = button("Stop", () => generation?.abort(), { disabled: true });
  const resetButton = button("New conversation", () => {
    exchanges = [];
    save();
    fill(transcript);
  });
  const composer = element("form", { class: "composer", onsubmit: guarded(submit) }, input, row(sendButton, stopButton, resetButton));
  fill(view, element("h1", {}, "Chat"), element("div", { class: "chat" }, settings, element("div", {}, transcript, composer)));

  function save() {
    localStorage.setItem(storageKey, JSON.stringify({ exchanges, seed, settings: formValues(settings) }));
  }

  // The conversation continues with the chosen response of each exchange, or else with the first one.
  function buildMessages(text) {
    const system = settings.elements.system.value.trim();
    const history = exchanges.flatMap(({ messages, responses, chosen }) => [messages.at(-1), { role: "assistant", content: responses[chosen ?? 0].text }]);
    return [...(system ? [{ role: "system", content: system }] : []), ...history, { role: "user", content: text }];
  }

  const awaitsChoice = (exchange) =>
    exchange === exchanges.at(-1) && exchange?.chosen === undefined && new Set(exchange?.responses.map(({ text }) => text)).size > 1;

  async function render() {
    const texts = exchanges.flatMap(({ responses }) => responses.map(({ text }) => text));
    const html = await request("/api/markdown", { texts });
    const rendered = new Map(texts.map((text, index) => [text, html[index]]));
    fill(transcript, exchanges.map((exchange) => exchangeView(exchange, rendered, awaitsChoice(exchange) && choose)));
  }

  async function choose(choice) {
    const exchange = exchanges.at(-1);
    if (!awaitsChoice(exchange)) return;
    exchange.chosen = choice; // Set first, so that a second click cannot vote again.
    try {
      await request("/api/prefer", { person: labeller(), turns: exchange.messages, answers: exchange.responses, choice });
    } catch (error) {
      delete exchange.chosen;
      throw error;
    }
    save();
    await render();
    input.focus();
  }

  async function submit() {
    const { model, other, reward, temperature, max_new_tokens } = formValues(settings);
    const models = [model.trim(), other.trim()].filter(Boolean);
    const text = input.value.trim();
    if (!text || generation || !settings.reportValidity()) return;
    if (!models.length) throw new Error("Enter a model: a run name, a path or a Hub ID.");
    const exchange = { messages: buildMessages(text), responses: models.map((name) => ({ model: name, text: "", finished: false })) };
    const live = element("div");
    const showLive = () => fill(live, exchangeView(exchange));
    transcript.querySelectorAll("button").forEach((oldButton) => oldButton.remove());
    transcript.append(showLive());
    composer.scrollIntoView({ block: "nearest" });
    input.value = "";
    generation = new AbortController();
    [sendButton.disabled, resetButton.disabled, stopButton.disabled] = [true, true, false];
    const sampling = { temperature: Number(temperature || 0.7), max_new_tokens: Number(max_new_tokens || 256), seed: seed++ };
    try {
      const body = { models, reward: reward.trim(), turns: exchange.messages, settings: sampling };
      for await (const { at, ...update } of streamEvents(body, AbortSignal.any([generation.signal, signal]))) {
        Object.assign(exchange.responses[at], update);
        showLive();
      }
    } catch (error) {
      if (error.name !== "AbortError") throw error;
    } finally {
      exchange.responses = exchange.responses.filter((response) => response.done || response.text);
      if (exchange.responses.length) exchanges.push(exchange);
      else input.value ||= text; // Nothing was generated, so the user can send the message again.
      save();
      await render().finally(() => {
        generation = null;
        [sendButton.disabled, resetButton.disabled, stopButton.disabled] = [false, false, true];
      });
    }
    if (awaitsChoice(exchange) && !input.value) input.blur(); // Let the keys 1 and 2 choose a response.
  }

  input.addEventListener("keydown", (event) => {
    if (event.key !== "Enter" || event.shiftKey || event.isComposing) return;
    event.preventDefault();
    composer.requestSubmit();
  });
  addEventListener("keydown", (event) => {
    if (isTyping(event) || generation || event.key.length > 1 || event.key === " ") return;
    if (/^[12]$/.test(event.key) && awaitsChoice(exchanges.at(-1))) guarded(() => choose(event.key - 1))(event);
    else input.focus();
  }, { signal });
  await render();
  input.focus({ preventScroll: true });
}

// Without `rendered`, the responses are still streaming and are shown as plain text.
function exchangeView({ messages, responses, chosen }, rendered, onChoose) {
  const isBlind = responses.length > 1 && (!rendered || onChoose); // Names and rewards would bias the choice.
  const cards = responses.map(({ model, text, finished, done, tokens, speed, score }, index) => {
    const facts = [!isBlind && model, tokens && `${tokens} tokens`, speed && `${formatNumber(speed)} tokens/s`, !isBlind && score != null && `reward ${formatNumber(score)}`];
    const html = text && rendered?.get(text);
    return element("section", { class: `answer card${chosen === index ? " chosen" : ""}`, "aria-label": `Response ${index + 1}` },
      html ? markdown(html) : plainText(text || (rendered ? "" : "…")),
      rendered && !finished && element("p", {}, done ? truncatedBadge() : "(stopped)"),
      note(facts.filter(Boolean).join(" · ")),
      onChoose && button(withKey(index + 1, "This one is better"), () => onChoose(index)),
    );
  });
  return element("div", { class: "turn" }, element("div", { class: "question" }, plainText(messages.at(-1).content)), element("div", { class: "answers" }, cards));
}

// Yields the server-sent events of one request to /api/answer.
async function* streamEvents(body, signal) {
  const response = await send("/api/answer", { ...asPost(body), signal });
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  let buffer = "";
  for (let chunk = await reader.read(); !chunk.done; chunk = await reader.read()) {
    const lines = (buffer + chunk.value).split("\n\n");
    buffer = lines.pop();
    for (const line of lines) {
      const event = JSON.parse(line.replace(/^data: /, ""));
      if (event.error) throw new Error(event.error);
      yield event;
    }
  }
}
