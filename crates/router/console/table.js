// A table that renders only the rows in sight, with sorting and keyboard control.
import { Component, html } from "./html.js";

const ROW = 32;
const MARGIN = 10;
let tables = 0;
// The sort and the selected row of each table that isn't shown, by its label.
const remembered = new Map();

const compare = (a, b) => {
  if (a == null || b == null) return (a == null) - (b == null);
  return typeof a === "string" ? a.localeCompare(b, "en", { numeric: true }) : a - b;
};

// A cell's padding, and the widest that a text makes its column, in px.
const PADDING = 22;
const FITTED_MAX = 420;
const ruler = document.createElement("canvas").getContext("2d");

function fittedWidth(column, rows) {
  const { fontSize, fontFamily } = getComputedStyle(document.body);
  ruler.font = `${fontSize} ${fontFamily}`;
  const texts = [...new Set(rows.map(column.value))].filter(Boolean);
  return Math.min(FITTED_MAX, Math.max(0, ...texts.map((text) => ruler.measureText(text).width + PADDING)));
}

/** The columns to show, and their widths. If these exceed `available`, the other columns shrink before the fitted ones. */
function layOut(all, rows, available) {
  const columns = all.filter((column) => !column.optional || rows.some(column.value));
  const widths = columns.map((column) => Math.max(parseInt(column.width), column.fit ? fittedWidth(column, rows) : 0));
  const total = (numbers) => numbers.reduce((sum, number) => sum + number, 0);
  for (const fit of [false, true]) {
    const spare = columns.map((column, at) => (Boolean(column.fit) === fit ? widths[at] - parseInt(column.least ?? column.width) : 0));
    const share = Math.min(1, Math.max(0, total(widths) - available) / Math.max(1, total(spare)));
    spare.forEach((width, at) => (widths[at] -= share * width));
  }
  return [columns, widths.map(Math.floor)];
}

/**
 * `columns`: [{ key, label, width, number, hint, value(row), cell(row) }]; `value` sorts, and `cell` shows it. A column with `fit` grows to
 * its longest value, one with `least` may shrink to that width, and an `optional` one is left out if no row has a value.
 * `rows`, `id(row)`, `label`, `empty`; `sort`: "key" or "-key"; `open(row)` makes rows selectable.
 */
export const Table = (props) => html`<${LabelledTable} key=${props.label} ...${props} />`;

/** Without a key, Preact would hand its state to the next view's table. */
class LabelledTable extends Component {
  constructor(props) {
    super(props);
    this.state = { top: 0, height: 600, width: Infinity, sort: props.sort ?? "", active: null, ...remembered.get(props.label) };
    this.name = `table-${++tables}`;
    this.scroll = (event) => this.setState({ top: event.currentTarget.scrollTop });
    this.keep = (element) => (this.element = element);
    this.press = this.press.bind(this);
  }

  componentDidMount() {
    this.observer = new ResizeObserver(([entry]) => this.setState({ height: entry.contentRect.height, width: entry.contentRect.width }));
    this.observer.observe(this.element);
    this.reveal(this.sorted().findIndex((row) => this.props.id(row) === this.state.active));
  }

  componentWillUnmount() {
    this.observer.disconnect();
    remembered.set(this.props.label, { sort: this.state.sort, active: this.state.active });
  }

  sorted() {
    const { rows, columns } = this.props;
    const key = this.state.sort.replace("-", "");
    const column = columns.find((column) => column.key === key);
    if (!column) return rows;
    const sign = this.state.sort.startsWith("-") ? -1 : 1;
    const keyed = rows.map((row) => [column.value(row), row]);
    // Rows without a value stay at the end in both directions.
    keyed.sort(([a], [b]) => (a == null || b == null ? compare(a, b) : sign * compare(a, b)));
    return keyed.map(([, row]) => row);
  }

  sortBy(column) {
    const { sort } = this.state;
    const [first, second] = column.number ? [`-${column.key}`, column.key] : [column.key, `-${column.key}`];
    this.setState({ sort: sort === first ? second : first });
  }

  /** Scrolls as little as needed to show the row with this position. */
  reveal(at) {
    const { element } = this;
    const [top, bottom] = [at * ROW, (at + 2) * ROW - element.clientHeight];
    element.scrollTop = Math.max(Math.min(element.scrollTop, top), bottom);
  }

  press(event) {
    const { id, open } = this.props;
    if (event.target !== event.currentTarget || !open) return;
    const rows = this.sorted();
    const at = rows.findIndex((row) => id(row) === this.state.active);
    const page = Math.max(1, Math.floor(this.state.height / ROW) - 2);
    const to = {
      ArrowDown: at + 1,
      ArrowUp: Math.max(at, 1) - 1,
      PageDown: at + page,
      PageUp: at - page,
      Home: 0,
      End: rows.length - 1,
    }[event.key];
    if (event.key === "Enter" && at >= 0) {
      open(rows[at]);
    } else if (to !== undefined && rows.length > 0) {
      const next = Math.min(Math.max(to, 0), rows.length - 1);
      this.setState({ active: id(rows[next]) });
      this.reveal(next);
    } else {
      return;
    }
    event.preventDefault();
  }

  heading(column) {
    const { sort } = this.state;
    const direction = sort === column.key ? "ascending" : sort === `-${column.key}` ? "descending" : "none";
    const label = column.value
      ? html`<button type="button" title=${column.hint} onClick=${() => this.sortBy(column)}>${column.label}</button>`
      : html`<span title=${column.hint}>${column.label}</span>`;
    return html`<th scope="col" class=${column.number ? "number" : ""} aria-sort=${column.value && direction}>
      ${label}
    </th>`;
  }

  render({ columns: all, id, label, empty, open, marked }, { top, height, width, active }) {
    const rows = this.sorted();
    const [columns, widths] = layOut(all, rows, width);
    const from = Math.max(0, Math.min(Math.floor(top / ROW), rows.length) - MARGIN);
    const to = Math.min(rows.length, Math.ceil((top + height) / ROW) + MARGIN);
    const gap = (count) =>
      count > 0 && html`<tr class="gap" aria-hidden="true"><td colspan=${columns.length} style=${{ height: count * ROW }}></td></tr>`;
    const rowId = (row) => `${this.name}-${id(row)}`;
    const visible = rows.slice(from, to);
    const line = (row, at) => html`<tr
      key=${id(row)}
      id=${rowId(row)}
      aria-rowindex=${from + at + 2}
      aria-selected=${open && (id(row) === active ? "true" : "false")}
      class=${marked?.(row) ?? ""}
      onClick=${open && (() => this.setState({ active: id(row) }, () => open(row)))}
    >
      ${columns.map((column) => html`<td class=${column.number ? "number" : ""}>${(column.cell ?? column.value)(row)}</td>`)}
    </tr>`;
    return html`<div class="scroll" ref=${this.keep} onScroll=${this.scroll}>
      <table
        class=${open ? "opens" : ""}
        tabindex="0"
        role=${open && "grid"}
        aria-label=${label}
        aria-rowcount=${rows.length + 1}
        aria-activedescendant=${open && visible.some((row) => id(row) === active) ? `${this.name}-${active}` : undefined}
        onKeyDown=${this.press}
      >
        <colgroup>
          ${widths.map((width) => html`<col style=${{ width: `${width}px` }} />`)}
        </colgroup>
        <thead>
          <tr aria-rowindex="1">
            ${columns.map((column) => this.heading(column))}
          </tr>
        </thead>
        <tbody>
          ${gap(from)}${visible.map(line)}${gap(rows.length - to)}
        </tbody>
      </table>
      ${rows.length === 0 && html`<p class="empty">${empty}</p>`}
    </div>`;
  }
}
