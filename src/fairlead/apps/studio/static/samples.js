// The Samples section of a run page, which shows the responses of one step at a time.
import { badge, button, element, fill, formatNumber, guarded, note, plainText, plural, promptImages, query, request, row, section, select } from "./common.js";

const SOURCES = { previews: "Previews", watched: "Watched prompts", rollouts: "Training rollouts" };
const PAGE_SIZE = 12; // The number of prompts that are added at a time.

// Each order applies to the responses to a prompt, and to the prompts by the mean over their responses.
const ORDERS = {
  sampled: { title: "Sort: as sampled", key: () => 0 },
  best: { title: "Sort: highest score", key: ({ score }) => -(score ?? 0) },
  worst: { title: "Sort: lowest score", key: ({ score }) => score ?? 0 },
  longest: { title: "Sort: longest", key: ({ response }) => -response.length },
  shortest: { title: "Sort: shortest", key: ({ response }) => response.length },
};

// Returns one { prompt, images, first, responses } for each prompt that has a response which matches the search.
function groupSamples(rows, search, key) {
  const matches = ({ prompt, response }) => `${prompt}\n${response}`.toLowerCase().includes(search.toLowerCase());
  const meanKey = ({ responses }) => responses.reduce((sum, sample) => sum + key(sample), 0) / responses.length;
  return [...Map.groupBy(rows, ({ group }) => group).values()]
    .map((samples) => ({ ...samples[0], responses: samples.filter(matches).sort((a, b) => key(a) - key(b)) }))
    .filter(({ responses }) => responses.length)
    .sort((a, b) => meanKey(a) - meanKey(b));
}

export function sampleBrowser(name) {
  let source = null;
  let step = null; // While this is null, the section follows the latest step.
  let steps = [];
  let latestRequest = 0;
  let shown = null;
  let numPrompts = PAGE_SIZE;
  const menu = element("select", { "aria-label": "Kind of samples" });
  const slider = element("input", { type: "range", min: 0, class: "wide", "aria-label": "Step" });
  const [position, list] = [element("b", { class: "position" }), element("div")];
  const search = element("input", { type: "search", class: "wide", placeholder: "Search prompts and responses", "aria-label": "Search samples", oninput: render });
  const titles = Object.fromEntries(Object.entries(ORDERS).map(([value, { title }]) => [value, title]));
  const order = select(titles, { "aria-label": "Sort samples", onchange: render });
  const controls = element("div", {}, row(menu, slider, position), row(search, order));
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
    shown = result;
    render();
  }

  function render() {
    const groups = groupSamples(shown.rows, search.value.trim(), ORDERS[order.value].key);
    const count = groups.reduce((sum, { responses }) => sum + responses.length, 0);
    const label = (number) => (number ? `Step ${number}` : shown.previous_stage ? `After the stage ${shown.previous_stage}` : "Before training");
    const showMore = () => {
      numPrompts += PAGE_SIZE;
      render();
    };
    fill(list,
      note(`${plural(count, "response")} to ${plural(groups.length, "prompt")}.`, shown.omitted > 0 && ` The run's files have ${shown.omitted} more.`),
      groups.slice(0, numPrompts).map(({ prompt, images, first, responses }) =>
        element("div", { class: "sample" },
          element("div", {}, element("p", { class: "who" }, "Prompt"), promptImages(images), plainText(prompt)),
          first && responseCell(label(steps[0]), first),
          element("div", { class: "group-responses" }, responses.map((sample) => responseCell(source === "rollouts" ? "Response" : label(shown.step), sample))),
        ),
      ),
      groups.length > numPrompts && row(button("Show more prompts", showMore)),
    );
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

// Each prompt with one response under each of the `titles`. It shows a few prompts at first.
export function responseTable(titles, rows, numFirst = 3) {
  const nodes = rows.map(({ prompt, images, responses }) =>
    element("div", { class: "example", tabindex: 0, title: "Click to read all of it" },
      element("div", {}, element("p", { class: "who" }, "Prompt"), promptImages(images), plainText(prompt)),
      responses.map((response, index) => responseCell(titles[index], response)),
    ),
  );
  const list = element("div", {}, nodes.slice(0, numFirst));
  const more = row(button("Show more prompts", () => {
    list.append(...nodes.slice(numFirst));
    more.remove();
  }));
  return [list, nodes.length > numFirst && more];
}

const responseCell = (title, { response, score, finished }) =>
  element("div", {},
    element("p", { class: "who" }, title, score !== null && badge(`score ${formatNumber(score)}`), !finished && badge("truncated")),
    plainText(response),
  );
