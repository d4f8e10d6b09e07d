// Draws the history of GET /v1/fleet, whose points are listed newest first.

const PERIODS_MIN = 6, TICKS_MAX = 6, TICK_STEPS_S = [5, 10, 20, 60, 120, 300, 600];
const COARSE_PERIODS_MIN = 10;  // Fewer minutes than this make a poor chart.
const MARGIN = {left: 52, right: 14, top: 14, bottom: 38};

/** An SVG plot with time on the x axis. Heights are fractions of the plot area. */
class Chart {
  constructor(svg, history, yLabels) {
    this.svg = svg;
    this.points = history.points;
    this.periods = Math.max(PERIODS_MIN, history.points.length);
    this.shapes = [];
    this.step = Math.max(0, svg.clientWidth - MARGIN.left - MARGIN.right) / this.periods;
    this.height = Math.max(0, svg.clientHeight - MARGIN.top - MARGIN.bottom);
    yLabels.forEach((label, index) => {
      const y = this.y(index / (yLabels.length - 1));
      this.add("line", {x1: this.x(this.periods), x2: this.x(0), y1: y, y2: y});
      this.label(label, MARGIN.left - 8, y + 4, "end");
    });
    const span = this.periods * history.step_s, tick = TICK_STEPS_S.find(step => span <= TICKS_MAX * step);
    const [unit, unitSeconds] = tick < 60 ? ["seconds", 1] : ["minutes", 60];
    for (let ago = 0; ago <= span; ago += tick) {
      this.label(ago / unitSeconds || "now", this.x(ago / history.step_s), this.y(0) + 17);
    }
    this.label(`${unit} ago`, this.x(this.periods / 2), this.y(0) + 34);
  }

  x(periodsAgo) { return MARGIN.left + (this.periods - periodsAgo) * this.step; }
  y(fraction) { return MARGIN.top + (1 - fraction) * this.height; }

  add(tag, attributes) {
    const shape = document.createElementNS(this.svg.namespaceURI, tag);
    for (const [name, value] of Object.entries(attributes)) shape.setAttribute(name, value);
    this.shapes.push(shape);
    return shape;
  }

  label(text, x, y, anchor = "middle") {
    this.add("text", {x, y, "text-anchor": anchor}).append(text);
  }

  column(index, from, to, attributes) {
    const box = {x: this.x(index + 0.92), y: this.y(to), width: 0.84 * this.step, height: (to - from) * this.height};
    return this.add("rect", {...box, ...attributes});
  }

  /** Shows the chart, with the lines of `describe(point)` as each period's tooltip. */
  show(describe, emptyText) {
    const tooltips = this.points.map(point => describe(point).join("\n"));
    tooltips.forEach((tooltip, index) => {
      const title = document.createElementNS(this.svg.namespaceURI, "title");
      title.append(tooltip);
      this.column(index, 0, 1, {class: "period"}).append(title);
    });
    if (!tooltips.some(Boolean)) this.label(emptyText, this.x(this.periods / 2), this.y(0.55));
    fill(this.svg, this.shapes);
  }
}

const describeLookups = ({lookups}) => OUTCOMES.filter(name => lookups[name]).map(name => `${name}: ${formatCount(lookups[name])}`);
const describeLatency = point => Object.entries(point.latency_ms).map(([name, ms]) => `${name}: ${formatDuration(ms)}`);

function drawHitRatio(history) {
  const chart = new Chart(byId("hit-chart"), history, ["0%", "25%", "50%", "75%", "100%"]);
  history.points.forEach(({lookups}, index) => {
    const total = sum(Object.values(lookups));
    if (total) chart.column(index, 0, 1, {fill: "var(--miss)", opacity: 0.18});  // Tells 0% from an idle period.
    let hits = 0;
    for (const tier of TIERS.filter(tier => lookups[tier])) {
      chart.column(index, hits / total, (hits + lookups[tier]) / total, {fill: `var(--${tier})`});
      hits += lookups[tier];
    }
  });
  chart.show(describeLookups, "No requests in this period");
}

function drawLatency(history) {
  const exponents = history.points.flatMap(point => Object.values(point.latency_ms)).filter(Boolean).map(Math.log10);
  const low = Math.floor(Math.min(0, ...exponents)), decades = Math.ceil(Math.max(2, ...exponents)) - low;
  const labels = Array.from({length: decades + 1}, (_, index) => formatDuration(10 ** (low + index)));
  const chart = new Chart(byId("latency-chart"), history, labels);
  for (const outcome of OUTCOMES) {
    const values = history.points.map(point => point.latency_ms[outcome]), color = `var(--${outcome})`;
    let path = "";
    values.forEach((ms, index) => {
      if (!ms) return;
      const cx = chart.x(index + 0.5), cy = chart.y((Math.log10(ms) - low) / decades);
      path += `${values[index - 1] ? "L" : "M"}${cx} ${cy}`;
      if (!values[index - 1] && !values[index + 1]) chart.add("circle", {cx, cy, r: 2.5, fill: color});
    });
    chart.add("path", {d: path, stroke: color});
  }
  chart.show(describeLatency, "No timed lookups in this period");
  const lookups = sum(history.points.flatMap(point => Object.values(point.lookups)));
  const timed = sum(history.points.map(point => point.timed));
  setText("untimed", timed < lookups ? `${formatCount(timed)} of ${plural(lookups, "lookup")} were timed. The fastest paths to memory are not.` : "");
}

/** Lists the figures of both charts, for readers who have no mouse to point at them. */
function listPeriods({step_s: step, points}) {
  const [unit, length] = step < 60 ? ["s", step] : ["min", step / 60];
  const rows = points.map((point, index) => [
    `${index * length} to ${(index + 1) * length} ${unit} ago`,
    describeLookups(point).join(", "),
    describeLatency(point).join(", ") || ABSENT,
  ]);
  fillTable(byId("periods"), rows.filter(([, lookups]) => lookups));
}

/** Returns a history without the idle periods before its first request. */
function sinceFirstRequest({step_s, points}) {
  return {step_s, points: points.slice(0, 1 + points.map(({lookups}) => sum(Object.values(lookups)) > 0).lastIndexOf(true))};
}

/** Draws both charts. Until the user picks a range, they show five minutes unless the hour has more to show. */
function showHistory(histories, range) {
  const hour = sinceFirstRequest(histories.hour), recent = sinceFirstRequest(histories.five_minutes);
  range ??= hour.points.length >= COARSE_PERIODS_MIN || (hour.points.length && !recent.points.length) ? "hour" : "five_minutes";
  for (const button of byId("ranges").children) button.setAttribute("aria-pressed", button.value === range);
  fill(byId("chart-legend"), OUTCOMES.map(name => element("li", dot(name), name)));
  for (const draw of [drawHitRatio, drawLatency, listPeriods]) draw(range === "hour" ? hour : recent);
}
