// The charts of one run, or of several that are overlaid.
import { chartGrid } from "./charts.js";
import { element, guarded, section } from "./common.js";

const MIN_POINTS_TO_SMOOTH = 30;

// The main charts with a smoothing slider, and a section with all other metrics that is drawn only when it is open.
export function dashboard(signal) {
  let data = null;
  let isSliderMoved = false;
  const [main, other] = [chartGrid(signal), chartGrid(signal)];
  const slider = element("input", { type: "range", min: 0, max: 0.95, step: 0.05, value: 0 });
  const toolbar = element("div", { class: "toolbar small" }, element("span", {}, "Hover for values. Drag to zoom, and double-click to reset."), element("label", {}, "Smoothing", slider));
  const count = element("span", { class: "unit" });
  const more = section(["All other metrics", count], other.grid, draw);

  async function draw() {
    await main.draw(data.charts.main, data.runs, slider.valueAsNumber);
    if (more.open) await other.draw(data.charts.other, data.runs, slider.valueAsNumber);
  }

  function update(result) {
    data = result;
    const longest = Math.max(0, ...data.runs.flatMap((run) => Object.values(run.curves).map((points) => points.length)));
    if (!isSliderMoved) slider.value = longest >= MIN_POINTS_TO_SMOOTH ? 0.6 : 0;
    toolbar.hidden = !longest;
    more.hidden = !data.charts.other.length;
    count.textContent = data.charts.other.length;
    return draw();
  }

  slider.addEventListener("input", guarded(() => ((isSliderMoved = true), draw())));
  matchMedia("(prefers-color-scheme: dark)").addEventListener("change", guarded(draw), { signal });
  return { charts: [main.grid, toolbar], more, update };
}
