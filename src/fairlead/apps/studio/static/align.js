// The page "New run": it takes a model and a file, shows the plan of `fairlead align`, and starts it.
import { button, element, field, fill, formValues, guarded, note, request, row, section, select, user } from "./common.js";
import { modelSuggestions, upload } from "./tasks.js";

const METHODS = { "": "Let the data decide", ppo: "PPO", dpo: "DPO", grpo: "GRPO", kto: "KTO", sft: "SFT" };

export function showNewRun(view) {
  let uploadedPath = null;
  let version = 0; // It counts the changes to the form, so that the plan of an earlier state is never shown.
  const planView = element("div", { role: "status" });
  const submit = element("button", { class: "main" }, "Show the plan");
  const form = element("form", {},
    field("model", "Model", { required: true, list: "policies", placeholder: "A Hub ID, a path or the name of a run" }),
    modelSuggestions("policies", (run) => run.model === "policy"),
    element("div", { class: "fields" },
      field("upload", "Upload a file", { type: "file", accept: user.uploads.suffixes.join(",") }),
      field("file", "Or enter a path on the studio's machine", { placeholder: "pairs.jsonl" }),
    ),
    note("The file can have pairs, rankings, ratings, thumbs, demonstrations, or prompts with their answers."),
    element("div", { class: "fields" },
      element("label", { class: "field" }, "Method", select(METHODS, { name: "method" })),
      field("name", "Name (optional)", { placeholder: "align" }),
    ),
    field("settings", "Other settings (optional)", { placeholder: "model.quantize=4bit ppo.train.steps=100" }),
    row(submit),
  );

  form.addEventListener("input", ({ target }) => {
    version += 1;
    if (target.name === "upload") uploadedPath = null;
    fill(planView);
  });
  form.addEventListener("submit", guarded(async () => {
    const { upload: picked, file, ...values } = formValues(form);
    if (Boolean(picked.name) === Boolean(file)) throw new Error("Either upload a file or enter its path.");
    const requested = version;
    let card = null;
    submit.disabled = true;
    fill(planView, note("Reading the data…"));
    try {
      const body = { ...values, file: file || uploadedPath || (await upload(picked)) };
      if (picked.name && requested === version) uploadedPath = body.file;
      card = planCard(await request("/api/align", body), body);
    } finally {
      submit.disabled = false;
      fill(planView, requested === version && card);
    }
  }));
  fill(view, element("h1", {}, "New run"), note("Fairlead chooses the stages from your data, and compares the result with the model that you gave."), form, planView);
}

function planCard(plan, body) {
  const start = button("Start", async () => {
    start.disabled = true;
    await request("/api/align", { ...body, name: plan.name, start: true }).finally(() => (start.disabled = false));
    location.hash = "#/runs";
  }, { class: "main" });
  const command = (text) => element("pre", { class: "command" }, text);
  return element("section", { class: "plan card" },
    element("h2", {}, `Plan for ${plan.name}`),
    [plan.data, ...plan.notes].map((text) => element("p", {}, text)),
    element("ol", {}, plan.stages.map(({ reason, objective }) => element("li", {}, reason, " ", element("span", { class: "muted" }, objective)))),
    section("Commands", [command(plan.command), note("It runs these stages:"), plan.stages.map((stage) => command(stage.command))]),
    row(start),
  );
}
