// The section of a run's page that prepares its model for use on another machine.
import { alert, button, command, element, fillIfChanged, formatNumber, linkButton, note, poll, query, request, row, section } from "./common.js";

const FORMATS = {
  merged: { title: "Merged model", about: "A folder with the full weights, for transformers and vLLM. It needs no other model.", action: "Prepare the merged model" },
  gguf: { title: "GGUF file", about: "One file in 16 bits, for llama.cpp and the programs that build on it.", action: "Prepare the GGUF file" },
};

export function takeAwaySection(name, heading, signal) {
  const cards = Object.fromEntries(Object.keys(FORMATS).map((format) => [format, element("section", { class: "card", "aria-label": FORMATS[format].title })]));
  const content = element("div", { class: "export" }, note("Looking at the model…"));
  let watching = null;

  function render(format, { status, error, path, bytes, usage, changes }) {
    const { title, about, action } = FORMATS[format];
    const prepare = () => request("/api/run/export", { name, format }).then(async () => (await watching)());
    const states = {
      running: () => note("Preparing and verifying it. You can leave this page."),
      impossible: () => note(`This is not available: ${error}.`),
      missing: () => [Boolean(error) && alert(error), row(button(action, prepare))],
      finished: () => [
        row(linkButton(`Download (${formatNumber(bytes / 1e6)} MB)`, `/api/run/download?${query({ name, format })}`, { class: "button main", download: true })),
        command(usage),
        changes.map((change) => note(`Note: ${change}.`)),
        note("It is also in ", element("code", {}, path)),
      ],
    };
    return [element("h3", {}, title), note(about), states[status]()];
  }

  const show = (states) => {
    fillIfChanged(content, true, () => Object.values(cards));
    for (const [format, state] of Object.entries(states)) fillIfChanged(cards[format], state, () => render(format, state));
  };
  return section(heading, content, () => (watching ??= poll(`/api/run/exports?${query({ name })}`, 2000, show, signal)));
}
