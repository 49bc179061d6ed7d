// Helpers that all pages share: requests, DOM construction, formatting and the current user.

// Sends a request and returns the response. Throws an Error with a readable message if it fails.
export async function send(path, options = {}) {
  let response;
  try {
    response = await fetch(path, options);
  } catch (error) {
    if (error.name === "AbortError") throw error;
    throw new Error('Cannot reach the studio. Restart it with "fairlead studio". Your labels are saved.');
  }
  if (response.ok) return response;
  if (response.status === 401) throw new Error("You are signed out. Reload the page to sign in again.");
  const body = await response.json().catch(() => ({}));
  throw new Error(body.error ?? `The studio returned error ${response.status}. See its terminal for details.`);
}

export const asPost = (body) => ({
  method: "POST",
  headers: { "Content-Type": "application/json" },
  body: JSON.stringify(body),
});

// Sends a GET request, or a POST request if there is a body, and returns the parsed JSON.
export const request = async (path, body) => (await send(path, body === undefined ? {} : asPost(body))).json();

// Builds a query string. An array repeats its key.
export const query = (fields) =>
  new URLSearchParams(Object.entries(fields).flatMap(([key, value]) => [value].flat().map((item) => [key, item])));

// Replaces an element's children. Strings become text nodes, and null, undefined and false are skipped.
export function fill(parent, ...children) {
  parent.replaceChildren(...children.flat(Infinity).filter((child) => child != null && child !== false));
  return parent;
}

export function element(tag, attributes = {}, ...children) {
  const node = document.createElement(tag);
  for (const [key, value] of Object.entries(attributes)) {
    if (key.startsWith("on")) node.addEventListener(key.slice(2), value);
    else if (value === true) node.setAttribute(key, "");
    else if (value !== false && value != null) node.setAttribute(key, value);
  }
  return fill(node, children);
}

// This is the only place that sets innerHTML. `html` must come from the server's Markdown renderer, which escapes HTML.
export function markdown(html) {
  const node = element("div", { class: "prose markdown" });
  node.innerHTML = html;
  return node;
}

export const plainText = (text) => element("p", { class: text ? "prose" : "prose empty" }, text || "(empty)");
export const note = (...children) => element("p", { class: "small" }, children);
export const badge = (text, tone = "") => element("span", { class: `badge ${tone}` }, text);
export const truncatedBadge = () => badge("Truncated at the length limit", "warning");
export const row = (...children) => element("div", { class: "row" }, children);

export const button = (label, action, attributes = {}) =>
  element("button", { type: "button", onclick: guarded(action), ...attributes }, label);

// A labelled form control. With `rows`, it is a text area.
export const field = (name, label, attributes = {}) =>
  element("label", { class: "field" }, label, element(attributes.rows ? "textarea" : "input", { name, ...attributes }));

export const formValues = (form) => Object.fromEntries(new FormData(form));

export const select = (options, attributes = {}) =>
  element("select", attributes, Object.entries(options).map(([value, text]) => element("option", { value }, text)));

// A table that scrolls sideways instead of widening the page. The first cell of each row is its header.
export function table(headers, rows, className = "") {
  const cells = ([first, ...rest]) => [element("th", { scope: "row" }, first), rest.map((cell) => element("td", {}, cell))];
  const head = headers && element("thead", {}, element("tr", {}, headers.map((text) => element("th", { scope: "col" }, text))));
  const body = element("tbody", {}, rows.map((values) => element("tr", {}, cells(values))));
  return element("div", { class: "scroll" }, element("table", { class: className }, head, body));
}

// A collapsible section. `onOpen` runs every time it is opened.
export function section(title, content, onOpen = () => {}) {
  const details = element("details", { class: "section" }, element("summary", {}, title), content);
  details.addEventListener("toggle", () => details.open && Promise.resolve(onOpen()).catch((error) => showError(error.message)));
  return details;
}

export function showError(message) {
  const banner = document.getElementById("error");
  banner.textContent = message;
  banner.hidden = !message;
}

// Wraps an event handler so that its errors appear in the error banner.
export const guarded = (action) => async (event) => {
  event?.preventDefault?.();
  showError("");
  try {
    await action(event);
  } catch (error) {
    showError(error.message);
  }
};

// Keyboard shortcuts are ignored in form controls, with a modifier key, and while a key is held down.
export const isTyping = (event) =>
  event.ctrlKey || event.metaKey || event.altKey || event.repeat || /^(INPUT|TEXTAREA|SELECT)$/.test(event.target.tagName);

// Fetches `path` now and at an interval, and calls `render` whenever the result changes, until `signal` aborts.
export async function poll(path, milliseconds, render, signal) {
  let previous = null;
  let hasFailed = false;
  const update = async () => {
    const text = await (await send(path)).text();
    if (text !== previous && !signal.aborted) await render(JSON.parse((previous = text)));
  };
  const repeat = async () => {
    if (signal.aborted) return;
    try {
      if (!document.hidden) await update();
      if (hasFailed) showError("");
      hasFailed = false;
    } catch (error) {
      hasFailed = true;
      if (!signal.aborted) showError(error.message);
    }
    setTimeout(repeat, milliseconds);
  };
  await update();
  setTimeout(repeat, milliseconds);
}

export function formatNumber(value) {
  if (value == null) return "";
  if (value !== 0 && Math.abs(value) < 1e-3) return value.toExponential(1);
  return value.toLocaleString("en", Math.abs(value) < 1000 ? { maximumSignificantDigits: 3 } : { maximumFractionDigits: 0 });
}

export function formatDuration(seconds) {
  const [hours, minutes] = [Math.floor(seconds / 3600), Math.floor(seconds / 60) % 60];
  return hours ? `${hours} h ${minutes} min` : minutes ? `${minutes} min` : `${Math.round(seconds)} s`;
}

export function formatDate(seconds) {
  const date = new Date(1000 * seconds);
  const year = date.getFullYear() === new Date().getFullYear() ? undefined : "numeric";
  return date.toLocaleString("en", { year, month: "short", day: "numeric", hour: "2-digit", minute: "2-digit", hourCycle: "h23" });
}

export const taskUrl = (name) => `#/label/${encodeURIComponent(name)}`;
export const percent = (share) => (share === null ? "" : `${Math.round(100 * share)} %`);
export const plural = (count, noun) => `${count.toLocaleString("en")} ${noun}${count === 1 ? "" : "s"}`;

// The result of /api/me. `name` is that of a signed-in labeller, or null for the studio's owner.
export const user = { name: null, uploads: null };
export const labeller = () => user.name ?? (localStorage.getItem("person") || "me");

export const promptImages = (urls = []) => urls.map((src) => element("img", { src, class: "prompt-image", alt: "An image of the prompt" }));
