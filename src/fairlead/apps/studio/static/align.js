// The page "New run": it takes a model and a file, shows the plan of `fairlead align`, and starts it.
import { button, capitalise, command, createToken, element, field, fill, form, note, poll, query, request, row, runUrl, section, select } from "./common.js";
import { TRAINING_ROLES, filePicker } from "./files.js";
import { modelSuggestions } from "./tasks.js";

const METHODS = { "": "Let the data decide", ppo: "PPO", dpo: "DPO", grpo: "GRPO", kto: "KTO", sft: "SFT" };

export function showNewRun(view, signal) {
  let planned = new AbortController(); // Every change aborts it, so that the plan of an earlier state is never shown.
  const planView = element("div", { role: "status" });
  const discardPlan = () => {
    planned.abort();
    fill(planView);
  };
  const picker = filePicker(TRAINING_ROLES, "run", discardPlan);

  const showPlan = (values) => picker.submit(async (data) => {
    planned.abort();
    const isCurrent = AbortSignal.any([(planned = new AbortController()).signal, signal]);
    const body = { ...values, ...data };
    let card = null;
    fill(planView, note("Reading the data…"));
    try {
      const plan = await request("/api/align", body);
      card = !isCurrent.aborted && planCard(plan, body, isCurrent);
    } finally {
      fill(planView, card).scrollIntoView({ block: "nearest" });
    }
  }, { isRequired: true });

  const fields = [
    field("model", "Model", { required: true, list: "policies", placeholder: "A Hub ID, a path or the name of a run" }),
    modelSuggestions("policies", (run) => run.model === "policy"),
    picker.node,
    note("The file can have pairs, rankings, ratings, thumbs, demonstrations, or prompts with their answers."),
    element("div", { class: "fields" },
      element("label", { class: "field" }, "Method", select(METHODS, { name: "method" })),
      field("name", "Name (optional)", { placeholder: "align" }),
    ),
    field("settings", "Other settings (optional)", { placeholder: "model.quantize=4bit ppo.train.steps=100" }),
    row(element("button", { class: "main" }, "Show the plan")),
  ];
  fill(view,
    element("h1", {}, "New run"),
    note("Fairlead chooses the stages from your data, and compares the result with the model that you gave."),
    form(showPlan, fields, { draft: "run", oninput: discardPlan }),
    planView,
  );
}

function planCard(plan, body, signal) {
  const start = button("Start", async () => {
    await request("/api/align", { ...body, name: plan.name, start: true });
    location.hash = runUrl(plan.name);
  }, { class: "main" });
  return element("section", { class: "plan card" },
    element("h2", {}, `Plan for ${plan.name}`),
    [plan.data, ...plan.notes].map((text) => element("p", {}, text)),
    element("ol", {}, plan.stages.map(({ reason }) => element("li", {}, reason))),
    timeEstimate(body, signal),
    section("Objectives and commands", [command(plan.command), note("It runs these stages:"), plan.stages.map((stage) => [note(stage.objective), command(stage.command)])]),
    row(start),
  );
}

// The time is measured on the loaded model, which takes a while. The run can be started without waiting for it.
function timeEstimate(body, signal) {
  const node = element("p", { class: "prose estimate" }, "Timing the model on your data…");
  const id = createToken();
  const ended = new AbortController();
  const show = ({ status, lines, error }) => {
    if (status === "running") return;
    ended.abort();
    fill(node, lines.length ? element("b", {}, capitalise(lines.join("\n"))) : `The time could not be estimated${error ? `: ${error}` : "."}`);
  };
  request("/api/estimate", { ...body, id })
    .then(() => poll(`/api/estimate?${query({ id })}`, 1000, show, AbortSignal.any([signal, ended.signal])))
    .catch((error) => show({ lines: [], error: error.message }));
  return node;
}
