// Helpers that all pages share: requests, DOM construction, formatting and the current user.

// Sends a request and returns the response. Throws an Error with a readable message if it fails.
export async function send(path, options = {}) {
  let response;
  try {
    response = await fetch(path, options);
  } catch (error) {
    if (error.name === "AbortError") throw error;
    throw new Error('Cannot reach the studio. Check that it is running, and try again.');
  }
  if (response.ok) return response;
  if (response.status === 401) throw new Error("You are signed out. Sign in again in another tab, or reload the page.");
  const body = await response.json().catch(() => ({}));
  const error = new Error(body.error ?? `The studio returned error ${response.status}. See its terminal for details.`);
  throw Object.assign(error, { isRefusal: response.status < 500, isAboutData: Boolean(body.is_about_data) });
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

// Replaces an element's children only if `value` changed, so that a refresh does not close, reset or blur anything in it.
export function fillIfChanged(node, value, build) {
  const key = JSON.stringify(value ?? null);
  if (node.renderedKey !== key) fill(node, build());
  node.renderedKey = key;
  return node;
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
export const alert = (...children) => element("p", { class: "alert" }, children);
export const command = (text) => element("pre", { class: "command" }, text);
export const linkButton = (label, href, attributes = {}) => element("a", { class: "button", href, ...attributes }, label);
export const badge = (text, tone = "") => element("span", { class: `badge ${tone}` }, text);
export const truncatedBadge = () => badge("Truncated at the length limit", "warning");
export const row = (...children) => element("div", { class: "row" }, children);

export const button = (label, action, attributes = {}) =>
  element("button", { type: "button", onclick: guarded(action), ...attributes }, label);

// A form whose `onSubmit` receives its values. With a `draft` name, its input outlasts a reload or another page.
export function form(onSubmit, children, { draft, ...attributes } = {}) {
  const node = element("form", { onsubmit: guarded(() => onSubmit(formValues(node))), ...attributes }, children);
  if (!draft) return node;
  for (const [name, value] of Object.entries(readDraft(draft) ?? {})) {
    if (node.elements[name]) node.elements[name].value = value;
  }
  // Only what the person has typed is kept, so that the other fields follow their defaults.
  node.addEventListener("input", ({ target }) => target.name && target.type !== "file" && writeDraft(draft, { ...readDraft(draft), [target.name]: target.value }));
  return node;
}

export const readDraft = (name) => JSON.parse(sessionStorage.getItem(`draft:${name}`));
export const writeDraft = (name, value) => sessionStorage.setItem(`draft:${name}`, JSON.stringify(value));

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
  details.addEventListener("toggle", () => details.open && Promise.resolve(onOpen()).catch((error) => showError(error.message, details.lastChild)));
  return details;
}

// Shows the page's one error next to the `origin` of the action, or else in the banner. An empty message removes it.
export function showError(message, origin = null) {
  document.querySelectorAll("p.error").forEach((node) => node.remove());
  const isInPlace = origin instanceof Element && origin.isConnected;
  const banner = document.getElementById("error");
  banner.hidden = !message || isInPlace;
  banner.firstElementChild.textContent = banner.hidden ? "" : message;
  if (!message || !isInPlace) return;

  const node = element("p", { class: "alert error", role: "alert" }, message);
  if (origin.matches("form")) origin.append(node);
  else (origin.closest(".row") ?? origin).after(node);
  node.scrollIntoView({ block: "nearest" });
}

// Wraps an event handler so that its errors appear where the person acted. A control does one thing at a time.
export const guarded = (action) => async (event) => {
  event?.preventDefault?.();
  const origin = event?.currentTarget;
  const isControl = origin instanceof Element && origin.matches("button, form");
  if (isControl && origin.ariaBusy) return;
  if (isControl) origin.ariaBusy = "true";
  showError("");
  try {
    await action(event);
  } catch (error) {
    showError(error.message, origin);
  } finally {
    if (isControl) origin.ariaBusy = null;
  }
};

const TYPING_PAUSE_MILLISECONDS = 2000;
export const isTyping = (event) =>
  event.ctrlKey || event.metaKey || event.altKey || event.repeat || event.isComposing || /^(INPUT|TEXTAREA|SELECT)$/.test(event.target.tagName);

// Calls the action that `findAction` returns for a key. Shortcuts are ignored in form controls, with a modifier key and
// while a key is held down. They also rest in the middle of a text, which may have missed its box or lost it.
export function listenForShortcuts(findAction, signal) {
  let typedAt = -Infinity;
  addEventListener("pointerdown", () => (typedAt = -Infinity), { signal });
  addEventListener("keydown", (event) => {
    const isInText = performance.now() - typedAt < TYPING_PAUSE_MILLISECONDS;
    const action = !isInText && !isTyping(event) && findAction(event.key);
    const isInBox = event.target.matches?.("input, textarea");
    const leavesText = ["Escape", "Tab"].includes(event.key) || (event.key === "Enter" && event.target.matches?.("input"));
    const isText = event.key?.length === 1 && !event.repeat && !event.ctrlKey && !event.metaKey && (isInBox || isInText || !/[\d ]/.test(event.key));
    if (action) guarded(action)(event);
    else if (leavesText) typedAt = -Infinity;
    else if (isText) typedAt = performance.now();
  }, { signal });
}

export const createToken = () => crypto.getRandomValues(new Uint32Array(4)).join("-");

// Fetches `path` now and at an interval, and calls `render` whenever the result changes, until `signal` aborts.
// `path` and `milliseconds` may be functions. A function that updates at once is returned, and passed to `render`.
export async function poll(path, milliseconds, render, signal) {
  const current = (value) => (typeof value === "function" ? value() : value);
  let [previous, numRequests, newestRendered, hasFailed, timer] = [null, 0, 0, false, 0];
  const update = async () => {
    const number = ++numRequests;
    try {
      const text = await (await send(current(path))).text();
      if (number < newestRendered || signal.aborted) return;
      newestRendered = number;
      if (text !== previous) await render(JSON.parse((previous = text)), update);
    } finally {
      schedule();
    }
  };
  const repeat = async () => {
    if (signal.aborted) return;
    if (document.hidden) return schedule();
    try {
      await update();
      if (hasFailed) document.getElementById("error").hidden = true;
      hasFailed = false;
    } catch (error) {
      if (!signal.aborted && !hasFailed && !document.querySelector("p.error")) showError(error.message);
      hasFailed = true;
    }
  };
  function schedule() {
    clearTimeout(timer);
    timer = setTimeout(repeat, current(milliseconds));
  }
  await update();
  return update;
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
export const runUrl = (name) => `#/runs/${name.split("/").map(encodeURIComponent).join("/")}`;
export const capitalise = (text) => text.charAt(0).toUpperCase() + text.slice(1);
export const percent = (share) => (share === null ? "" : `${Math.round(100 * share)} %`);
export const plural = (count, noun) => `${count.toLocaleString("en")} ${noun}${count === 1 ? "" : "s"}`;

// The result of /api/me. `name` is that of a signed-in labeller, or null for the studio's owner, who labels as `person`.
export const user = { name: null, uploads: null, person: null };
export const labeller = () => user.name ?? user.person;
export const author = () => ({ person: labeller(), signed_in: user.name });

// This is called when a page opens, so a name that is entered in another tab never changes an open page.
export function loadPerson() {
  user.person = sessionStorage.getItem("person") || localStorage.getItem("person") || "me";
}

export const promptImages = (urls = []) => urls.map((src) => element("img", { src, class: "prompt-image", alt: "An image of the prompt" }));
