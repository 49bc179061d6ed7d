// The part of a form in which a person chooses a data file, sees its first rows, and says what its columns contain.
import { element, field, fill, note, query, readDraft, request, select, send, showError, user, writeDraft } from "./common.js";

export const PROMPT_ROLES = { prompt: "Prompt", system: "System prompt", context: "Add to the prompt", messages: "Whole conversation", image: "Image" };
export const TASK_ROLES = { ...PROMPT_ROLES, alternative: "A response to compare", response: "Response (one per row)" };
export const TRAINING_ROLES = {
  ...PROMPT_ROLES,
  chosen: "Better response",
  rejected: "Worse response",
  response: "Response",
  label: "Label: good or bad",
  score: "Rating: higher is better",
  rank: "Rank: 1 is best",
  alternative: "One of two responses",
  choice: "Which of the two is better",
  responses: "List of responses, best first",
  answer: "Answer to check",
};
const MEANINGS = {
  label: { good: "Good", bad: "Bad", skip: "Leave out" },
  choice: { first: "The first is better", second: "The second is better", tie: "Tie", skip: "Leave out" },
};
const CLICK_MILLISECONDS = 300;

async function upload(file) {
  const limit = user.uploads.max_bytes;
  if (file.size > limit) {
    throw new Error(`${file.name} is larger than the upload limit of ${limit / 1e6} MB. Copy it to the machine that runs the studio and enter its path instead.`);
  }
  const response = await send(`/api/upload?${query({ name: file.name })}`, { method: "POST", body: file });
  return (await response.json()).file;
}

// A hint for the command line names the settings that the lists stand for. Its other advice applies here too.
function pointToLists(message) {
  const [problem, hint = ""] = message.split("\nhint: ");
  const clauses = hint.split("; ");
  const others = clauses.filter((clause) => !/data\.(columns|ignore_columns|labels)|`fairlead docs/.test(clause));
  if (others.length === clauses.length) return message;
  return `${problem}\nhint: ${["choose what each column contains, or ignore it, in the list under its name", ...others].join("; ")}`;
}

// `roles` are what a column can be chosen as. `onChange` runs whenever the file or a choice is different.
export function filePicker(roles, draft, onChange = () => {}) {
  const draftName = `file ${draft}`;
  const empty = () => ({ file: "", uploadName: null, roles: {}, meanings: {} });
  let state = readDraft(draftName) ?? empty();
  let contents = null;
  let loading = Promise.resolve();
  const uploadField = field("upload", "Upload a file", { type: "file", accept: user.uploads.suffixes.join(",") });
  const pathField = field(null, "Or enter a path on the studio's machine", { placeholder: "pairs.jsonl", value: state.uploadName ? "" : state.file });
  const [uploadInput, pathInput] = [uploadField.lastChild, pathField.lastChild];
  const preview = element("div");
  const node = element("div", { class: "picker" }, element("div", { class: "fields" }, uploadField, pathField), preview);

  function change(changes) {
    writeDraft(draftName, Object.assign(state, changes));
    onChange();
  }

  // Files load one after the other, so the last one that was chosen is the one that is used.
  function load(locate) {
    loading = loading.then(async () => {
      showError("");
      try {
        await locate();
        contents = state.file ? await request("/api/file", { file: state.file }) : null;
        const kept = Object.entries(state.roles).filter(([column]) => contents?.columns.includes(column));
        change({ roles: Object.fromEntries(kept) });
      } catch (error) {
        contents = null;
        showError(error.message, preview);
      }
      render();
    });
  }

  uploadInput.addEventListener("change", () => {
    const [file] = uploadInput.files;
    if (!file) return;
    uploadInput.value = ""; // A browser reports no change if the same file is chosen again, although it may have been edited.
    pathInput.value = "";
    fill(preview, note(`Reading ${file.name}…`));
    load(async () => {
      change({ file: "", uploadName: null });
      change({ file: await upload(file), uploadName: file.name });
    });
  });
  pathInput.addEventListener("input", () => Object.assign(state, { file: pathInput.value.trim(), uploadName: null }));
  // Leaving the field may be the beginning of a click, whose button must not move away before it ends.
  pathInput.addEventListener("change", () => load(() => new Promise((resolve) => setTimeout(resolve, CLICK_MILLISECONDS))));

  function menu(options, label, choices, key, onPicked = () => {}) {
    const control = select({ "": "Automatic", ...options }, { "aria-label": label, onchange: () => {
      state[choices] = { ...state[choices], [key]: control.value };
      onPicked();
      change();
    } });
    control.value = Object.hasOwn(state[choices], key) ? state[choices][key] : "";
    return control;
  }

  // The values that each column of labels has, with the meanings that they can be given.
  const listLabels = () => (contents?.columns ?? []).flatMap((column, index) => (Object.hasOwn(MEANINGS, state.roles[column]) ? contents.values[index].map((value) => [value, MEANINGS[state.roles[column]]]) : []));

  function render() {
    if (!contents) return fill(preview);
    const meanings = element("div", { class: "meanings" });
    const showMeanings = () => fill(meanings, listLabels().map(([value, options]) => element("label", {}, `"${value}" means`, menu(options, `Meaning of ${value}`, "meanings", value))));
    const headers = contents.columns.map((column) => element("th", { scope: "col" }, column, menu({ ...roles, ignore: "Ignore" }, `Column ${column}`, "roles", column, showMeanings)));
    const rows = contents.rows.map((cells) => element("tr", {}, cells.map((cell) => element("td", { title: cell }, cell))));
    fill(preview,
      note("The first rows of ", element("b", {}, state.uploadName ?? state.file), ". If a column is not recognised, choose what it contains."),
      element("div", { class: "scroll" }, element("table", { class: "preview" }, element("thead", {}, element("tr", {}, headers)), element("tbody", {}, rows))),
      showMeanings(),
    );
  }

  // A file on disk may have been corrected since its rows were shown.
  async function refreshPreview() {
    const { file } = state;
    const latest = await request("/api/file", { file }).catch(() => contents); // The action reports the error.
    if (file !== state.file || JSON.stringify(latest) === JSON.stringify(contents)) return;
    contents = latest;
    state.roles = Object.fromEntries(Object.entries(state.roles).filter(([column]) => contents.columns.includes(column)));
    render();
  }

  // Calls `action` with the fields of a request. An error about the data says how to act on it here.
  async function submit(action, { isRequired = false } = {}) {
    await loading;
    if (state.file && !state.uploadName) await refreshPreview();
    if (isRequired && !state.file) throw new Error("Upload a file or enter its path.");
    const values = new Set(listLabels().map(([value]) => value));
    const meanings = Object.fromEntries(Object.entries(state.meanings).filter(([value]) => values.has(value)));
    try {
      return await action({ file: state.file, roles: state.roles, meanings });
    } catch (error) {
      if (error.isAboutData && contents) error.message = pointToLists(error.message);
      throw error;
    }
  }

  function reset() {
    [state, contents, pathInput.value] = [empty(), null, ""];
    change();
    render();
  }

  if (state.file) load(() => {});
  return { node, submit, reset };
}
