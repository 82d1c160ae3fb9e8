// The view of the workers: their table with its filters, and the details of one.
import { Component, Fragment, html } from "./html.js";
import { Badge, workerColumns } from "./columns.js";
import { Finding } from "./findings.js";
import { Table } from "./table.js";
import { STATES, SYNC, count, look, stateOf, syncOf } from "./format.js";

/**
 * Compares each worker with the busiest one. A decode worker holds many more requests than a prefill worker, so in a pool with these
 * roles, a worker is compared within its role, and scaled by the share of that role's engines that is needed.
 */
function loads({ workers, pools }) {
  const roles = new Map(pools.map((row) => [row.pool, row.roles ?? []]));
  const roleOf = (row) => roles.get(row.pool)?.[row.role === "prefill" ? 0 : 1];
  const busiest = new Map();
  for (const row of workers) busiest.set(roleOf(row), Math.max(busiest.get(roleOf(row)) ?? 1, row.in_flight));
  return (row) => {
    const role = roleOf(row);
    return (row.in_flight / busiest.get(role)) * (role ? Math.min(1, role.needed / Math.max(role.engines, 1)) : 1);
  };
}

/** `set(change)` changes the filters or the opened `worker`. */
export function Workers({ fleet, text, pool, only, worker, set, close }) {
  const words = text.toLowerCase().split(/\s+/).filter(Boolean);
  const states = Map.groupBy(fleet.workers, stateOf);
  const matches = (row) => {
    const all = `${row.worker} ${row.pool} ${row.host} ${row.role} ${row.engine} ${row.group ?? ""}`.toLowerCase();
    const right = only === "" || (only === "inexact" ? row.sync_state !== "exact" : stateOf(row) === only);
    return right && (pool === "" || row.pool === pool) && words.every((word) => all.includes(word));
  };
  const rows = fleet.workers.filter(matches);
  const inexact = fleet.workers.filter((row) => row.sync_state !== "exact").length;
  const choice = (name, label, number) => html`<button type="button" aria-pressed=${only === name ? "true" : "false"} onClick=${() => set({ only: name })}>
    ${label} <span class="dim">${count(number)}</span>
  </button>`;
  const opened = fleet.workers.find((row) => row.id === worker);
  return html`<section class="page">
    <div class="bar-of-tools">
      <h2>Workers</h2>
      <input id="filter" type="search" placeholder="Filter by name, host or role ( / )" aria-label="Filter workers" value=${text} onInput=${(event) => set({ text: event.target.value })} />
      ${fleet.pools.length > 1 && html`<select aria-label="Pool" value=${pool} onChange=${(event) => set({ pool: event.target.value })}>
        <option value="">All pools</option>
        ${fleet.pools.map((row) => html`<option value=${row.pool}>${row.pool || "unknown"} (${row.ready} of ${row.workers} ready)</option>`)}
      </select>`}
      <div class="choices" role="group" aria-label="State">
        ${choice("", "All", fleet.workers.length)}
        ${Object.keys(STATES).filter((name) => states.has(name) || only === name).map((name) => choice(name, STATES[name][1], states.get(name)?.length ?? 0))}
        ${(inexact > 0 || only === "inexact") && choice("inexact", "Inexact cache data", inexact)}
      </div>
      <span class="hint" role="status">${rows.length < fleet.workers_total ? `${count(rows.length)} of ${count(fleet.workers_total)} shown` : ""}</span>
    </div>
    <div class="split">
      <${Table} label="Workers" columns=${workerColumns(loads(fleet))} rows=${rows} id=${(row) => row.id} sort="worker" open=${(row) => set({ worker: row.id })} empty=${fleet.workers.length ? "No worker matches." : "No worker is known yet. Check that an agent is running and reaches the index."} />
      ${opened && html`<${Worker} key=${opened.id} row=${opened} findings=${(fleet.findings ?? []).filter((found) => found.worker === opened.worker)} close=${close} />`}
    </div>
  </section>`;
}

class Worker extends Component {
  componentDidMount() {
    this.button.focus();
  }

  render({ row, findings, close }) {
    const meaning = (table, name) => html`<${Badge} table=${table} name=${name} /><p class="hint">${look(table, name)[2]}</p>`;
    const { draining } = row;
    const facts = [
      ["State", meaning(STATES, stateOf(row))],
      ["Cache data", meaning(SYNC, syncOf(row))],
      ["Pool", row.pool || "unknown"],
      ["Engine", `${row.engine}${row.host && ` on ${row.host}`}`],
      ...(row.group ? [["Group", `${row.group}, whose ranks step and drain together`]] : []),
      ["Role", row.role],
      ["Requests", `${count(row.in_flight)} in flight, ${count(row.waiting)} of them waiting`],
      ["GPU cache", `${count(row.gpu_tokens)}${row.gpu_capacity_tokens ? ` of ${count(row.gpu_capacity_tokens)}` : ""} tokens`],
      ["CPU cache", `${count(row.cpu_tokens)} tokens`],
      ["Shared storage", `${count(row.shared_tokens)} tokens`],
      [draining ? "End the drain" : "Drain", html`<code>cairn drain ${draining && "--undo "}${row.worker}</code>`],
    ];
    return html`<aside aria-label="Worker">
      <button type="button" class="close" aria-label="Close" ref=${(button) => (this.button = button)} onClick=${close}>×</button>
      <h3>${row.worker}</h3>
      ${findings.map((found) => html`<${Finding} found=${found} />`)}
      <dl>${facts.map(([name, value]) => html`<${Fragment}><dt>${name}</dt><dd>${value}</dd><//>`)}</dl>
    </aside>`;
  }
}
