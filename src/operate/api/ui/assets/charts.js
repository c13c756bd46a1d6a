// Draws each <figure data-chart="JSON"> with uPlot. See chart.rs for the data.
(function () {
  const main = document.querySelector("main");
  const HEIGHT = 140;
  const MINUTE = 60000;
  // By chart ID. A refresh empties the figures, and each chart moves into its figure again.
  const charts = new Map();

  const colour = (name) => getComputedStyle(document.documentElement).getPropertyValue(`--${name}`).trim();
  const compact = new Intl.NumberFormat("en", { notation: "compact", maximumSignificantDigits: 3 }).format;
  const utc = (time) => new Date(time).toISOString();
  const multiples = (base, factors) => Array.from({ length: 12 }, (_, power) => factors.map((factor) => factor * base ** power)).flat();
  const DECIMAL = multiples(10, [1, 2, 5]);
  const TIME_STEPS = [0.25, 0.5, 1, 2, 5, 10, 15, 30, 60, 120, 360, 720, 1440, 10080].map((minutes) => minutes * MINUTE);
  // `least` is the lowest top of the axis, which keeps an idle chart readable.
  const UNITS = {
    count: { format: compact, steps: DECIMAL, least: 4 },
    percent: { format: (value) => `${value} %`, steps: [25, 50], least: 100, cap: 100 },
    ratio: { format: (value) => `${value / 100} %`, steps: DECIMAL, least: 100, cap: 10000 },
    load: { format: (value) => compact(value / 1000), steps: DECIMAL, least: 1000 },
    millis: { format: (value) => (value < 1000 ? `${value} ms` : `${compact(value / 1000)} s`), steps: DECIMAL, least: 100 },
    bytes: {
      format(value) {
        const power = Math.min(5, Math.floor(Math.log2(Math.max(value, 1)) / 10));
        return `${Number((value / 1024 ** power).toPrecision(3))} ${["B", "KiB", "MiB", "GiB", "TiB", "PiB"][power]}`;
      },
      steps: multiples(1024, [1, 2, 4, 8, 16, 32, 64, 128, 256, 512]),
      least: 1024,
    },
  };

  function element(tag, className, parent) {
    const created = Object.assign(document.createElement(tag), { className });
    parent?.append(created);
    return created;
  }

  function seriesOptions({ shape, colour: name }) {
    const stroke = () => colour(`chart-${name}`);
    const area = { stroke, width: 2, fill: () => `${stroke()}26`, points: { show: false } };
    const points = { show: true, size: 5, fill: stroke };
    // Dots keep a value between two gaps visible.
    const dots = { ...points, size: 3 };
    return {
      bars: { ...area, width: 0, fill: stroke, paths: uPlot.paths.bars({ size: [0.75, 40] }) },
      steps: { ...area, paths: uPlot.paths.stepped({ align: 1 }) },
      line: { stroke, width: 2, points: dots },
      points: { stroke, points, paths: () => null },
    }[shape];
  }

  function create(data) {
    const unit = UNITS[data.unit];
    const box = element("div", "plot");
    box.setAttribute("aria-hidden", "true");
    const canvas = element("div", "plot-area", box);
    const legend = element("div", "plot-legend", box);
    const values = data.series.map(function (series) {
      const entry = element("span", `key ${series.colour}`, legend);
      entry.append(`${series.label} `);
      return element("b", "", entry);
    });
    const time = element("span", "plot-time", legend);
    // Shows the values under the cursor, or else the latest ones.
    function showValues(plot) {
      const last = plot.data[0].length - 1;
      const latest = plot.data[0].findLastIndex((_, at) => plot.data.slice(1).some((series) => series[at] !== null));
      const index = Math.min(plot.cursor.idx ?? (latest < 0 ? last : latest), last);
      values.forEach(function (value, series) {
        const number = plot.data[series + 1][index];
        const isMark = data.series[series].shape === "points";
        value.textContent = isMark ? "" : number === null ? "–" : unit.format(number);
      });
      time.textContent = `${utc(plot.data[0][index]).slice(11, 16)} UTC`;
    }
    const axis = { stroke: () => colour("quiet"), font: "11px system-ui, sans-serif", ticks: { show: false } };
    const margin = data.series[0].shape === "bars" ? (data.times[1] - data.times[0]) / 2 : 0;
    const timeLabel = (at, step) => (step >= 1440 * MINUTE ? utc(at).slice(5, 10) : utc(at).slice(11, step < MINUTE ? 19 : 16));
    const options = {
      width: 300,
      height: HEIGHT,
      padding: [8, 16, 0, 0],
      legend: { show: false },
      cursor: { y: false, drag: { x: false, y: false }, points: { show: false } },
      scales: {
        x: { time: false, range: (_, min, max) => [min - margin, max + margin] },
        y: { range: (_, min, max) => [0, Math.min(unit.cap ?? Infinity, Math.max(unit.least, max * 1.1))] },
      },
      axes: [
        { ...axis, size: 22, space: 60, incrs: TIME_STEPS, grid: { show: false }, values: (_, times, index, space, step) => times.map((at) => timeLabel(at, step)) },
        { ...axis, size: data.unit === "count" ? 40 : 56, space: 24, incrs: unit.steps, grid: { stroke: () => colour("line"), width: 1 }, values: (_, ticks) => ticks.map(unit.format) },
      ],
      series: [{}, ...data.series.map(seriesOptions)],
      hooks: { setCursor: [showValues], draw: [showValues] },
    };
    const plot = new uPlot(options, columns(data), canvas);
    const fit = () => canvas.clientWidth && canvas.clientWidth !== plot.width && plot.setSize({ width: canvas.clientWidth, height: HEIGHT });
    new ResizeObserver(fit).observe(canvas);
    return { box, plot };
  }

  const columns = (data) => [data.times, ...data.series.map((series) => series.values)];

  function draw() {
    for (const figure of main.querySelectorAll("[data-chart]")) {
      const data = JSON.parse(figure.dataset.chart);
      if (charts.has(data.id)) charts.get(data.id).plot.setData(columns(data));
      else charts.set(data.id, create(data));
      figure.append(charts.get(data.id).box);
    }
  }

  if (!main) return;
  draw();
  main.addEventListener("refreshed", draw);
  matchMedia("(prefers-color-scheme: dark)").addEventListener("change", () => charts.forEach(({ plot }) => plot.redraw()));
})();
