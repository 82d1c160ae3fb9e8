// The view of the queue: depth and waits over time, the working set against its limit, and who waits now.
import { Component, html } from "./html.js";
import { Chart } from "./chart.js";
import { Table } from "./table.js";
import { NONE, count, duration, roundDuration, short } from "./format.js";

const COLOURS = ["a", "c", "d", "b"];
const REASONS = { engines_busy: "Engines busy", working_set: "Working set full", no_engine: "No engine" };
// How rows are grouped: label, and the name of a row's group.
const GROUPS = {
  reason: ["Reason", (row) => REASONS[row.reason] ?? row.reason],
  class: ["Class", (row) => `class ${row.class}`],
  tenant: ["Tenant", (row) => row.tenant || "no tenant"],
  pool: ["Pool", (row) => row.pool],
};

const columns = [
  { key: "pool", label: "Pool", width: "100px", fit: true, value: (row) => row.pool },
  { key: "class", label: "Class", width: "80px", number: true, value: (row) => row.class },
  { key: "tenant", label: "Tenant", width: "160px", value: (row) => row.tenant || NONE },
  { key: "reason", label: "Reason", width: "160px", value: GROUPS.reason[1] },
  { key: "requests", label: "Waiting", width: "100px", number: true, value: (row) => row.requests, cell: (row) => count(row.requests) },
  { key: "longest_ms", label: "Longest wait", width: "130px", number: true, value: (row) => row.longest_ms, cell: (row) => duration(row.longest_ms) },
];

const total = (rows, key) => rows.reduce((sum, row) => sum + (row[key] ?? 0), 0);

/** One series for each of the largest groups, and one for all others. */
function series(samples, nameOf, value) {
  const groups = Map.groupBy(samples.flatMap((sample) => sample.waiting), nameOf);
  const largest = [...groups].sort(([, a], [, b]) => total(b, "requests") - total(a, "requests")).slice(0, COLOURS.length);
  const names = largest.map(([name]) => name).sort();
  const of = (label, colour, has) => ({ label, colour, values: samples.map((sample) => value(sample.waiting.filter((row) => has(nameOf(row))))) });
  const named = names.map((name, at) => of(name, COLOURS[at], (other) => other === name));
  const rest = of(names.length ? "others" : "all", "e", (name) => !names.includes(name));
  return groups.size > names.length || names.length === 0 ? [...named, rest] : named;
}

export class Queue extends Component {
  render({ queue, range, colours }, { by = "reason", pool = "" }) {
    if (!queue) return html`<section class="page"><p class="hint">Loading…</p></section>`;
    const chosen = (rows) => rows.filter((row) => pool === "" || row.pool === pool);
    const samples = queue.samples
      .filter((sample) => sample.at_ms > queue.at_ms - range * 60_000)
      .map((sample) => ({ at: sample.at_ms / 1_000, waiting: chosen(sample.waiting), sets: chosen(sample.working_sets) }));
    const axes = { theme: colours, times: samples.map((sample) => sample.at), span: [queue.at_ms / 1_000 - range * 60, queue.at_ms / 1_000] };
    const depth = series(samples, GROUPS[by][1], (rows) => total(rows, "requests"));
    const waits = series(samples, GROUPS[by][1], (rows) => Math.max(0, ...rows.map((row) => row.longest_ms)));
    // A chart keeps the series that it was made with.
    const key = JSON.stringify(depth.map((one) => one.label));
    const missing = chosen(queue.pools).filter((row) => row.remedy);
    return html`<section class="page">
      <div class="bar-of-tools">
        <h2>Queue</h2>
        ${queue.pools.length > 1 && html`<select aria-label="Pool" value=${pool} onChange=${(event) => this.setState({ pool: event.target.value })}>
          <option value="">All pools</option>
          ${queue.pools.map((row) => html`<option value=${row.pool}>${row.pool || "unknown"}</option>`)}
        </select>`}
        <div class="choices" role="group" aria-label="Lines">
          ${Object.entries(GROUPS).map(([name, [label]]) => html`<button type="button" aria-pressed=${by === name ? "true" : "false"} onClick=${() => this.setState({ by: name })}>${label}</button>`)}
        </div>
        <p class="hint">${missing.map((row) => `Pool ${row.pool}: ${row.remedy}.`).join(" ") || "The requests that wait in this router."}</p>
      </div>
      <div class="charts">
        <${Chart} key=${`depth ${key}`} label="Waiting requests" ...${axes} format=${count} tick=${(n) => (Number.isInteger(n) ? short(n) : "")} series=${depth} />
        <${Chart} key=${`waits ${key}`} label="Longest wait" ...${axes} format=${duration} tick=${roundDuration} series=${waits} />
        <${Chart} key="set" label="Working set" ...${axes} format=${short} none="Caches don't limit throughput" series=${[
          { label: "tokens", colour: "a", values: samples.map(({ sets }) => total(sets, "tokens") || null) },
          { label: "limit", colour: "c", dashed: true, values: samples.map(({ sets }) => total(sets, "limit") || null) },
        ]} />
      </div>
      <${Table} label="Waiting requests" columns=${columns} rows=${chosen(queue.waiting)} id=${(row) => JSON.stringify([row.pool, row.class, row.tenant, row.reason])} sort="-requests" empty="No request waits." />
    </section>`;
  }
}
