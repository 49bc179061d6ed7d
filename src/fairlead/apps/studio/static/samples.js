// The Samples section of a run page, which shows the responses of one step at a time.
import { badge, element, fill, formatNumber, guarded, note, plainText, promptImages, query, request, row, section } from "./common.js";

const SOURCES = { previews: "Previews", watched: "Watched prompts", rollouts: "Training rollouts" };

export function sampleBrowser(name) {
  let source = null;
  let step = null; // While this is null, the section follows the latest step.
  let steps = [];
  let latestRequest = 0;
  const menu = element("select", { "aria-label": "Kind of samples" });
  const slider = element("input", { type: "range", min: 0, class: "wide", "aria-label": "Step" });
  const [position, list] = [element("b", { class: "position" }), element("div")];
  const controls = row(menu, slider, position);
  controls.hidden = true;

  async function refresh() {
    const requestNumber = ++latestRequest;
    const result = await request(`/api/run/samples?${query({ name, source: source ?? [], step: step ?? [] })}`);
    if (requestNumber !== latestRequest) return;
    controls.hidden = !result.source;
    if (!result.source) return void fill(list, note("This run has no samples. The setting train.num_samples controls how many are generated."));
    source = result.source;
    steps = result.steps[source];
    const available = Object.keys(result.steps);
    if (menu.length !== available.length) fill(menu, available.map((value) => element("option", { value }, SOURCES[value])));
    menu.value = source;
    slider.max = steps.length - 1;
    slider.value = steps.indexOf(result.step);
    slider.disabled = steps.length < 2;
    position.textContent = `${source === "rollouts" ? "Round" : "Step"} ${result.step}`;
    const label = (number) => (number ? `Step ${number}` : "Before training");
    fill(list, result.rows.map((sample) =>
      element("div", { class: "sample" },
        element("div", {}, element("p", { class: "who" }, "Prompt"), promptImages(sample.images), plainText(sample.prompt)),
        sample.first && responseCell(label(steps[0]), sample.first),
        responseCell(source === "rollouts" ? "Response" : label(result.step), sample),
      ),
    ));
  }

  menu.addEventListener("change", guarded(() => {
    [source, step] = [menu.value, null];
    return refresh();
  }));
  slider.addEventListener("input", guarded(() => {
    step = slider.valueAsNumber === steps.length - 1 ? null : steps[slider.valueAsNumber];
    return refresh();
  }));
  return { node: section("Samples", [controls, list], refresh), refresh };
}

const responseCell = (title, { response, score, finished }) =>
  element("div", {},
    element("p", { class: "who" }, title, score !== null && badge(`score ${formatNumber(score)}`), !finished && badge("truncated")),
    plainText(response),
  );
