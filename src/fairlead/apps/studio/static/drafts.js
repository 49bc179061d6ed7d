// Sends what a labeller types to the server as it is written, and saves their labels. One request is on its way at a time.
import { asPost, request, showError } from "./common.js";

const RETRY_MILLISECONDS = 2000;
const unsent = new Map(); // The latest draft of each text box that the server has not confirmed.
let sending = Promise.resolve();
let retry = 0;
let hasFailed = false;

const keyOf = ({ task, person, item, kind, repeat }) => JSON.stringify([task, person, item, repeat ?? kind === "repeat"]);

export function saveDraft(draft) {
  unsent.set(keyOf(draft), draft);
  return sendDrafts();
}

// Resolves once every draft has been tried. One that did not arrive is sent again later.
export const sendDrafts = () => (sending = sending.then(async () => {
  clearTimeout(retry);
  for (const [key, draft] of [...unsent]) {
    try {
      await request("/api/draft", draft);
      if (hasFailed) showError("");
      hasFailed = false;
    } catch (error) {
      hasFailed = true;
      if (!document.querySelector("p.error")) showError(`Your text is not stored yet: ${error.message}`);
      if (!error.isRefusal) return void (retry = setTimeout(sendDrafts, RETRY_MILLISECONDS));
    }
    if (unsent.get(key) === draft) unsent.delete(key);
  }
}));

// Sends a vote or a rewrite, which replaces its draft. Only a refusal proves that the server has not stored it.
export function saveLabel(path, label) {
  const draft = unsent.get(keyOf(label));
  const saved = sending.then(() => request(path, label)).then(
    (reply) => {
      if (unsent.get(keyOf(label)) === draft) unsent.delete(keyOf(label));
      return reply;
    },
    (error) => {
      if (!error.isRefusal) throw new Error(`The studio has not confirmed this label. Choose again, and it counts once. ${error.message}`);
      if (label.edited || label.reason) saveDraft(label);
      throw new Error(`This label was not saved: ${error.message}`);
    },
  );
  sending = saved.catch(() => {});
  return saved;
}

addEventListener("beforeunload", (event) => {
  if (hasFailed && unsent.size) event.preventDefault();
});
addEventListener("pagehide", () => unsent.forEach((draft) => fetch("/api/draft", { ...asPost(draft), keepalive: true }).catch(() => {})));
