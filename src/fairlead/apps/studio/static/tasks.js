// The list of labelling tasks, and the forms that create a task, order it, export it and train on it.
import { alert, button, command, element, field, fill, form, formValues, labeller, linkButton, note, plural, query, request, row, runUrl, section, select, table, taskUrl, user, writeDraft } from "./common.js";
import { TASK_ROLES, filePicker } from "./files.js";

export async function showTasks(view) {
  const tasks = await request(`/api/tasks?${query({ person: labeller() })}`);
  const deleted = user.name ? [] : await request("/api/tasks?deleted");
  const rows = tasks.map((task) => [element("a", { href: taskUrl(task.name) }, task.name), `${task.done} of ${task.items}`, task.labels, task.people]);
  fill(view,
    element("h1", {}, user.name ? "Your tasks" : "Label"),
    note(user.name ? "Choose the better response in each comparison." : "Choose the better response in each comparison, and train a model on your choices."),
    rows.length > 0 ? table(["Task", "Done by you", "Labels", "Labellers"], rows) : user.name && note("There are no tasks yet."),
    !user.name && [element("h2", {}, "New task"), taskForm(), accountsSection()],
    deleted.length > 0 && section("Deleted tasks", deleted.map(({ name, labels }) => row(
      element("b", {}, name), plural(labels, "label"), button("Restore", () => request("/api/task/restore", { task: name }).then(() => showTasks(view))),
    ))),
  );
}

export function guidelinesSection(task, onSaved) {
  const status = element("p", { class: "small", role: "status" });
  const save = async ({ guidelines }) => {
    await request("/api/task/guidelines", { task: task.name, guidelines: guidelines.trim() });
    writeDraft(`guidelines ${task.name}`, null);
    status.textContent = "Saved.";
    await onSaved();
  };
  const box = element("textarea", { name: "guidelines", rows: 4, "aria-label": "Guidelines for labellers", oninput: () => fill(status) }, task.guidelines);
  return section("Guidelines", form(save, [box, row(element("button", {}, "Save the guidelines"), status)], { draft: `guidelines ${task.name}` }));
}

export function renameSection(task) {
  const remove = async () => {
    if (!confirm(`Delete ${task}? Its labels are kept, and you can restore it on the Label page.`)) return;
    await request("/api/task/delete", { task });
    location.hash = "#/label";
  };
  const rename = async ({ name }) => {
    await request("/api/task/rename", { task, name });
    location.hash = taskUrl(name.trim());
  };
  return section("Rename or delete", form(rename, [
    field("name", "New name", { required: true, value: task }),
    row(element("button", {}, "Rename"), button("Delete this task", remove)),
    note("Neither loses a label, and the task's runs can still be resumed."),
  ]));
}

// Joins number fields, in which 1e2 is 100, into KEY=VALUE settings. Empty fields are left out, and free-form settings come last and win.
const joinSettings = (fields, extra) =>
  [...Object.entries(fields).filter(([, value]) => value).map(([key, value]) => `${key}=${Number(value)}`), extra].join(" ").trim();

// A list of the folder's trained models, for the `list` attribute of an input.
export function modelSuggestions(id, accepts) {
  const list = element("datalist", { id });
  const fillList = ({ runs }) => fill(list, runs.filter(accepts).map((run) => element("option", { value: run.name })));
  request("/api/runs").then(fillList, () => {}); // Suggestions are optional.
  return list;
}

// The form for a new task or, if `task` is set, for adding comparisons to that task. `onAdded` receives an account of the rows.
export function taskForm(task, onAdded) {
  const draft = `task ${task ?? ""}`;
  const account = element("div", { class: "account", role: "status" });
  const picker = filePicker(TASK_ROLES, draft, () => check());
  const generation = element("div", { class: "fields" },
    field("limit", "Number of prompts", { type: "number", min: 1, value: 100 }),
    field("max_new_tokens", "Max new tokens", { type: "number", min: 1, value: 256 }),
    field("temperature", "Temperature", { type: "number", min: 0, step: "any", value: 0.7 }),
    field("settings", "Other settings (optional)", { placeholder: "top_p=0.9" }),
  );
  const listModels = () => [node.elements.model.value, node.elements.other.value].filter((name) => name.trim());
  let latestCheck = 0;

  // Says what will become of the rows and columns before anything is added.
  async function check() {
    const number = ++latestCheck;
    const ask = async (data) => (data.file ? (await request("/api/task/check", { task, ...data, has_models: listModels().length > 0 })).account : []);
    const lines = await picker.submit(ask).then((texts) => texts.map((text) => note(text)), (error) => alert(error.message));
    if (number === latestCheck) fill(account, lines);
  }

  const submit = ({ name, guidelines, limit, max_new_tokens, temperature, settings: extra }) => picker.submit(async (data) => {
    const settings = joinSettings({ "data.limit": limit, max_new_tokens, temperature }, extra);
    const result = await request(task ? "/api/task/add" : "/api/tasks", { task, name, guidelines, models: listModels(), settings, ...data });
    picker.reset();
    if (task) return onAdded(result.account);
    writeDraft(draft, null);
    writeDraft(`account ${name.trim()}`, result.account);
    location.hash = taskUrl(name.trim());
  }, { isRequired: Boolean(task) && !listModels().length });

  const node = form(submit, [
    !task && field("name", "Name", { required: true, placeholder: "helpfulness" }),
    picker.node,
    account,
    note("The file can have prompts with two or more responses, or only prompts if models should generate the responses.", task && " Without a file, they respond to the prompts that the task has not used yet."),
    element("div", { class: "fields" },
      field("model", "Model that generates the responses (optional)", { list: "policies", placeholder: "A run name, path or Hub ID" }),
      field("other", "Second model (optional)", { list: "policies" }),
    ),
    modelSuggestions("policies", (run) => run.model === "policy"),
    generation,
    !task && field("guidelines", "Guidelines for labellers (optional)", { rows: 2, placeholder: "Prefer the correct response. If both are correct, prefer the shorter one." }),
    row(element("button", { class: "main" }, task ? "Add" : "Create task")),
  ], { draft });

  generation.hidden = !listModels().length;
  node.addEventListener("input", () => {
    if (generation.hidden === !listModels().length) return;
    generation.hidden = !generation.hidden;
    check();
  });
  return node;
}

function accountsSection() {
  const accounts = element("div");
  const change = async (path, body) => show(await request(path, body));
  const changePassword = (name) => {
    const password = prompt(`Enter a new password for ${name}, who is then signed out.`);
    return password !== null && change("/api/people/password", { name, password });
  };
  const remove = (name) => confirm(`Remove ${name}? They are signed out, and their labels are kept.`) && change("/api/people/remove", { name });
  const show = (names) => fill(accounts, names.map((name) => row(element("b", {}, name), button("Change password", () => changePassword(name)), button("Remove", () => remove(name)))));
  const node = form((values) => change("/api/people", values).then(() => node.reset()), [
    note("Start the studio with ", element("code", {}, "--host 0.0.0.0"), " and give labellers its URL without the token. They can label but do nothing else."),
    accounts,
    element("div", { class: "fields" },
      field("name", "Name of the labeller", { required: true, autocomplete: "off" }),
      field("password", "Password (at least 8 characters)", { required: true, minlength: 8, autocomplete: "off" }),
    ),
    row(element("button", {}, "Add labeller"), element("label", { class: "switch" }, element("input", { type: "checkbox", name: "is_returning" }), "This person has labelled here before")),
  ]);
  return section("Labellers on other machines", node, async () => show(await request("/api/people")));
}

export function orderingForm(task, onChanged) {
  const status = element("p", { class: "small", role: "status" });
  const order = async (values) => {
    const { is_busy: isBusy } = await request("/api/order", { task, ...values });
    status.textContent = isBusy ? "Once the responses have been scored, the most disputed comparisons come first." : "The order is random.";
    await onChanged();
  };
  return form(order, [
    note("Comparisons are shown in random order. Name trained reward models to start with the ones on which they disagree most."),
    field("rewards", "Reward models, separated by commas", { placeholder: "reward-helpfulness, reward-helpfulness-2" }),
    row(element("button", {}, "Set the order"), status),
  ]);
}

export function exportSection(task) {
  const result = element("div", { class: "exported" });
  const exportFiles = async () => {
    const { folder, files } = await request("/api/export", { task });
    const lines = Object.entries(files).map(([name, count]) => note(`Wrote ${plural(count, "row")} to `, element("code", {}, `${folder}/${name}`)));
    fill(result, lines.length ? lines : note("There are no labels to export."));
  };
  const link = (text, href) => linkButton(text, href, { download: true });
  return section("Export and backup", [
    row(link("Download the preferences", `/api/download?${query({ task })}`), link("Download the written responses", `/api/download?${query({ task, written: 1 })}`)),
    row(button("Export as JSONL", exportFiles), link("Download a backup of all tasks", "/api/backup")),
    result,
  ]);
}

export function trainingSection(task) {
  const methods = { dpo: "DPO on the preferences", simpo: "SimPO on the preferences", reward: "A reward model", sft: "SFT on the responses that labellers wrote" };
  const shownCommand = element("div");
  const send = (start) => {
    const { stage, model, epochs, learning_rate, settings } = formValues(node);
    return request("/api/runs", { task, stage, start, model: model.trim(), settings: joinSettings({ "train.epochs": epochs, "optim.learning_rate": learning_rate }, settings) });
  };
  const showCommand = async () => node.reportValidity() && fill(shownCommand, command((await send(false)).command));
  const node = form(async () => (location.hash = runUrl((await send(true)).name)), [
    element("div", { class: "fields" },
      element("label", { class: "field" }, "Method", select(methods, { name: "stage" })),
      field("model", "Model to start from", { required: true, list: "models", placeholder: "A run name, path or Hub ID" }),
      field("epochs", "Epochs", { type: "number", min: 1, placeholder: "automatic" }),
      field("learning_rate", "Learning rate", { type: "number", min: 0, step: "any", placeholder: "automatic" }),
    ),
    modelSuggestions("models", (run) => run.model),
    field("settings", "Other settings (optional)", { placeholder: "train.batch_size=8" }),
    row(element("button", { class: "main" }, "Start training"), button("Show the command", showCommand)),
  ], { draft: `train ${task}`, oninput: () => fill(shownCommand) });
  return section("Train on these labels", [node, shownCommand]);
}
