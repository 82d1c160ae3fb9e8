// The view of the traffic: which model, class or tenant is slow, and how much work each got.
import { html } from "./html.js";
import { trafficColumns } from "./columns.js";
import { Table } from "./table.js";
import { duration } from "./format.js";

export function Traffic({ traffic }) {
  const rows = traffic?.rows ?? [];
  return html`<section class="page">
    <div class="bar-of-tools">
      <h2>Traffic</h2>
      <p class="hint">${traffic && `This router's requests of the last ${duration(traffic.seconds * 1_000)}. Only streams have a TTFT and a TPOT.`}</p>
    </div>
    <${Table} label="Traffic" columns=${trafficColumns(rows)} rows=${rows} id=${(row) => JSON.stringify([row.pool, row.class, row.tenant])} sort="slo_attainment" empty=${traffic ? "No requests." : "Loading…"} />
  </section>`;
}
