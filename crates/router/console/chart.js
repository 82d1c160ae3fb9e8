// Line charts over time with uPlot, in the colours of the page.
import { Component, html } from "./html.js";
import { NONE } from "./format.js";

const HEIGHT_MIN = 90;
// Distances between marks on the time axis in s.
const MINUTES = [1, 2, 5, 10, 15, 30].map((minutes) => 60 * minutes);

/**
 * `label`, `times` and `span` (first and last moment) in s, `series`: [{ label, colour, dashed, values }], `format(value)`;
 * `tick(value)` for the axis, and its upper end `max` if that is fixed; `none`: text without any value;
 * `marks`: [{ at_ms, detail }], which are drawn as lines.
 */
export class Chart extends Component {
  constructor(props) {
    super(props);
    this.keep = (element) => (this.element = element);
  }

  componentDidMount() {
    this.draw();
    this.observer = new ResizeObserver(() => this.plot.setSize(this.size()));
    this.observer.observe(this.element);
  }

  componentDidUpdate(before) {
    if (before.theme !== this.props.theme) {
      this.plot.destroy();
      this.draw();
    } else if (before.times !== this.props.times) {
      this.plot.setData(this.data());
    }
  }

  componentWillUnmount() {
    this.observer.disconnect();
    this.plot.destroy();
  }

  size() {
    const { clientWidth, clientHeight } = this.element;
    return { width: clientWidth, height: Math.max(clientHeight, HEIGHT_MIN) };
  }

  data() {
    return [this.props.times, ...this.props.series.map((series) => series.values)];
  }

  /** A colour of the style sheet as the canvas understands it. */
  colour(name) {
    this.element.style.color = `var(--${name})`;
    const colour = getComputedStyle(this.element).color;
    this.element.style.color = "";
    return colour;
  }

  draw() {
    const { series, format, tick = format, max } = this.props;
    const [text, grid] = [this.colour("dim"), this.colour("line")];
    const font = "11px system-ui, sans-serif";
    const axis = { stroke: text, font, grid: { stroke: grid, width: 1 }, ticks: { show: false } };
    const options = {
      ...this.size(),
      padding: [10, 18, 0, 0],
      legend: { show: false },
      cursor: { y: false, drag: { x: false, y: false }, sync: { key: "cairn" }, points: { size: 6 } },
      hooks: { setCursor: [(plot) => this.setState({ at: plot.cursor.idx })], draw: [(plot) => this.drawMarks(plot, text)] },
      scales: { x: { time: true, range: () => this.props.span }, y: { range: (_, __, top) => [0, max ?? Math.max(top * 1.1, 1)] } },
      axes: [
        { ...axis, size: 22, space: 70, incrs: MINUTES, grid: { show: false }, values: (_, ticks) => ticks.map(minute) },
        // Without values, the range means nothing.
        { ...axis, size: 52, space: 30, values: (_, ticks) => ticks.map(isEmpty(this.props.series) ? () => "" : tick) },
      ],
      series: [
        {},
        ...series.map(({ label, colour, dashed }) => ({
          label,
          stroke: this.colour(colour),
          width: 1.75,
          dash: dashed && [4, 3],
          points: { size: 4 },
        })),
      ],
    };
    this.plot = new window.uPlot(options, this.data(), this.element);
  }

  drawMarks({ ctx, bbox }, colour) {
    const { marks = [], span } = this.props;
    ctx.save();
    ctx.strokeStyle = colour;
    ctx.lineWidth = devicePixelRatio;
    ctx.setLineDash([2 * devicePixelRatio]);
    ctx.beginPath();
    for (const { at_ms } of marks) {
      const x = Math.round(bbox.left + (bbox.width * (at_ms / 1_000 - span[0])) / (span[1] - span[0]));
      ctx.moveTo(x, bbox.top);
      ctx.lineTo(x, bbox.top + bbox.height);
    }
    ctx.stroke();
    ctx.restore();
  }

  render({ label, series, format, times, none, marks = [] }, { at }) {
    const changes = marks.map((mark) => `${minute(mark.at_ms / 1_000, true)} ${mark.detail}`).join("\n");
    const index = at ?? times.length - 1;
    const shown = series.map((series) => ({ ...series, text: series.values[index] == null ? NONE : format(series.values[index]) }));
    const summary = shown.map((series) => `${series.label} ${series.text}`).join(", ");
    return html`<figure class="chart">
      <figcaption>
        <strong>${label}</strong>
        ${shown.map(
          (series) => html`<span class="key"><i class=${`swatch ${series.colour}`}></i>${series.label} <b>${series.text}</b></span>`,
        )}
        ${none && isEmpty(series) && html`<span class="at">${none}</span>`}
        ${at != null && times[at] && !isEmpty(series) && html`<span class="at">${minute(times[at], true)}</span>`}
      </figcaption>
      <div class="plot" ref=${this.keep} role="img" title=${changes || undefined} aria-label=${`${label} over time. Latest: ${summary}`}></div>
    </figure>`;
  }
}

const isEmpty = (series) => series.every(({ values }) => values.every((value) => value == null));

function minute(seconds, exact) {
  const text = new Date(seconds * 1_000).toTimeString();
  return text.slice(0, exact === true ? 8 : 5);
}
