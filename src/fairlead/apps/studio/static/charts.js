// Line charts of one or more runs, drawn with plotly. The server decides which charts exist and how they are scaled.
import { element, fill, formatNumber } from "./common.js";

const NUM_COLOURS = 8;
const MAX_POINTS_WITH_MARKERS = 24;
let plotlyLoaded = null;

// plotly is large, so it is loaded only when the first chart is needed.
function loadPlotly() {
  plotlyLoaded ??= new Promise((resolve, reject) => {
    const onerror = () => {
      plotlyLoaded = null;
      reject(new Error("Cannot load the chart library. Reload the page."));
    };
    document.head.append(element("script", { src: "/static/plotly.min.js", onload: resolve, onerror }));
  });
  return plotlyLoaded;
}

const cssColour = (name) => getComputedStyle(document.documentElement).getPropertyValue(`--${name}`).trim();
export const seriesColour = (index) => `series-${(index % NUM_COLOURS) + 1}`;

// plotly interprets some HTML tags in its labels, so names from files must be escaped.
const escapeLabel = (text) => text.replaceAll("&", "&amp;").replaceAll("<", "&lt;").replaceAll(">", "&gt;").replaceAll("%", "&#37;");

// An exponential moving average with bias correction, as in TensorBoard.
function smooth(values, weight) {
  let average = 0;
  return values.map((value, index) => (average = weight * average + (1 - weight) * value) / (1 - weight ** (index + 1)));
}

// Returns one series per run and metric. Colour identifies the run, or the metric if there is only one run.
function listSeries(chart, runs) {
  return runs.flatMap((run, runIndex) =>
    chart.metrics.flatMap((metric, metricIndex) => {
      const points = run.curves[metric];
      if (!points) return [];
      const isHeldOut = metric.startsWith("eval/");
      const side = metric.match(/^rewards\/(chosen|rejected)$/)?.[1];
      const kind = isHeldOut ? "held-out" : (side ?? "train");
      return {
        metric,
        points,
        isHeldOut,
        margins: runs.length === 1 && isHeldOut && new Map(run.curves[`${metric}_margin`] ?? []),
        label: runs.length === 1 ? kind : kind === "train" ? run.name : `${run.name} (${kind})`,
        colour: seriesColour(runs.length > 1 ? runIndex : isHeldOut ? 1 : metricIndex),
        isDashed: isHeldOut || (runs.length > 1 && metricIndex > 0),
      };
    }),
  );
}

function buildTraces({ metric, points, margins, label, colour, isHeldOut, isDashed }, smoothing) {
  const [x, y, color] = [points.map(([step]) => step), points.map(([, value]) => value), cssColour(colour)];
  const isSmoothed = smoothing > 0 && !isHeldOut && metric !== "learning_rate" && points.length > 2;
  const decoration = { x, mode: "lines", hoverinfo: "skip" };
  const hovertemplate = `${escapeLabel(label)}: %{y:.4~g}<extra></extra>`;
  const traces = [];
  if (isHeldOut && points.length === 2 && x[1] - x[0] > 1) {
    // A line from the first step to the last would show a course that nobody has measured.
    const error_y = margins && { array: x.map((step) => margins.get(step) ?? 0), color, thickness: 1 };
    return [{ x, y, mode: "markers", marker: { color, size: 8 }, error_y, hovertemplate }];
  }
  if (margins?.size > 1) {
    const bound = (sign) => points.map(([step, value]) => value + sign * (margins.get(step) ?? 0));
    traces.push({ ...decoration, y: bound(-1), line: { width: 0 } });
    traces.push({ ...decoration, y: bound(1), line: { width: 0 }, fill: "tonexty", fillcolor: `${color}26` });
  }
  traces.push({
    x,
    y,
    mode: points.length <= MAX_POINTS_WITH_MARKERS && !isSmoothed ? "lines+markers" : "lines",
    line: { color, width: isSmoothed ? 1 : 2, dash: isDashed ? "dash" : "solid" },
    marker: { color, size: 6 },
    opacity: isSmoothed ? 0.35 : 1,
    hovertemplate,
  });
  if (isSmoothed) traces.push({ ...decoration, y: smooth(y, smoothing), line: { color, width: 2, dash: isDashed ? "dash" : "solid" } });
  return traces;
}

function buildLayout(chart, runs, series) {
  const [muted, rule, bad] = ["muted", "rule", "bad"].map(cssColour);
  const lastStep = Math.max(1, ...series.map(({ points }) => points.at(-1)[0]));
  const axis = { gridcolor: rule, zerolinecolor: rule, automargin: true };
  const alarms = runs.flatMap((run) => run.alarm_events.map((alarm) => ({ ...alarm, run: run.name })));
  const marked = alarms.filter(({ step }) => Number.isFinite(step)).slice(-40);
  return {
    height: 215,
    margin: { l: 44, r: 10, t: 14, b: 36 },
    font: { family: getComputedStyle(document.body).fontFamily, size: 11, color: muted },
    paper_bgcolor: "transparent",
    plot_bgcolor: "transparent",
    showlegend: false,
    hovermode: "x unified",
    hoverlabel: { bgcolor: cssColour("card"), bordercolor: rule, font: { color: cssColour("ink"), size: 12 } },
    dragmode: matchMedia("(pointer: coarse)").matches ? false : "zoom", // On a touch screen, dragging scrolls the page.
    uirevision: chart.title, // Keep the user's zoom when new data arrive.
    xaxis: {
      ...axis,
      title: { text: "step", standoff: 4, font: { size: 11 } },
      range: [-0.02 * lastStep, 1.02 * lastStep],
      dtick: lastStep < 8 ? 1 : undefined,
      showgrid: false,
      zeroline: false,
      showline: true,
      linecolor: rule,
      spikethickness: 1,
      unifiedhovertitle: { text: "step %{x}" },
    },
    yaxis: { ...axis, nticks: 6, exponentformat: "e", ticklabelstandoff: 4, ...structuredClone(chart.axis) },
    shapes: marked.map(({ step }) => ({
      type: "line", x0: step, x1: step, yref: "paper", y0: 0, y1: 1, opacity: 0.6, line: { color: bad, width: 1, dash: "dot" },
    })),
    annotations: marked.map(({ step, alarm, run }) => ({
      x: step, yref: "paper", y: 1, yshift: 12, showarrow: false, text: "▼", font: { color: bad, size: 11 },
      hovertext: escapeLabel(`${runs.length > 1 ? `${run}: ` : ""}alarm "${alarm}" at step ${step}`),
    })),
  };
}

export const swatch = (colour, isDashed = false) => element("span", { class: `swatch ${colour}${isDashed ? " held-out" : ""}` });

// A grid of charts. Calling `draw` again updates the charts in place. They are released when `signal` aborts.
export function chartGrid(signal) {
  const grid = element("div", { class: "charts" });
  const figures = new Map();
  signal.addEventListener("abort", () => figures.forEach((figure) => window.Plotly.purge(figure.lastChild)));

  async function draw(charts, runs, smoothing) {
    if (charts.length) await loadPlotly();
    if (signal.aborted) return;
    for (const { title } of charts) {
      if (!figures.has(title)) figures.set(title, element("figure", { class: "chart card" }, element("figcaption"), element("div", { class: "plot" })));
    }
    const shown = charts.map(({ title }) => figures.get(title));
    if (shown.length !== grid.children.length || shown.some((figure, index) => figure !== grid.children[index])) fill(grid, shown);
    for (const chart of charts) {
      const [caption, plot] = figures.get(chart.title).children;
      const series = listSeries(chart, runs);
      const legend = series.map(({ label, metric, colour, isDashed, points }) =>
        element("span", { title: `Last value of ${metric}` }, swatch(colour, isDashed), `${label} `, element("b", {}, formatNumber(points.at(-1)[1]))),
      );
      fill(caption, element("h3", {}, chart.title, element("span", { class: "unit" }, chart.unit)), element("div", { class: "legend" }, legend));
      const traces = series.flatMap((curve) => buildTraces(curve, smoothing));
      await window.Plotly.react(plot, traces, buildLayout(chart, runs, series), { displayModeBar: false, responsive: true });
    }
  }
  return { grid, draw };
}
