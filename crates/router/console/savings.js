// The view of the savings: which tier had the cached tokens, why the others were computed, and the sums by pool and tenant.
import { html } from "./html.js";
import { savingsColumns } from "./columns.js";
import { Table } from "./table.js";
import { duration, percent, short } from "./format.js";

const TIERS = { gpu: "GPU", cpu: "CPU tier", peer: "Another engine", shared: "Shared tier", unknown: "Not in the index" };

const total = (rows, key) => rows.reduce((sum, row) => sum + (row[key] ?? 0), 0);

/** `parts`: [{ label, remedy, tokens, more }]. Each gets a bar with its share of all tokens. */
function Shares({ label, period, parts, none }) {
  const all = total(parts, "tokens");
  return html`<figure class="chart shares">
    <figcaption><strong>${label}</strong><span class="at">${all ? period : none}</span></figcaption>
    <dl>
      ${parts.filter((part) => part.tokens > 0).map((part) => html`<div>
        <dt>${part.label}</dt>
        <dd class="meter" aria-hidden="true"><i style=${{ width: `${(100 * part.tokens) / all}%` }}></i></dd>
        <dd class="amount">${percent(part.tokens / all)}, ${short(part.tokens)} tokens${part.more}</dd>
        ${part.remedy && html`<dd class="hint">Remedy: ${part.remedy}</dd>`}
      </div>`)}
    </dl>
  </figure>`;
}

const tiers = (accounts) =>
  Object.entries(TIERS).map(([tier, label]) => ({ label, tokens: total(accounts.map((account) => account.saved_tokens_by_tier ?? {}), tier) }));

function causes(accounts) {
  const byCause = Map.groupBy(accounts.flatMap((account) => account.computed ?? []), (row) => row.cause);
  const part = (rows) => ({ label: rows[0].text, remedy: rows[0].remedy, tokens: total(rows, "tokens"), more: `, ${duration(1_000 * total(rows, "seconds"))}` });
  return [...byCause.values()].map(part).sort((a, b) => b.tokens - a.tokens);
}

/** `savings` counts from the router's start, and `recent` about the last hour. */
export function Savings({ savings, recent }) {
  const since = savings && `In the ${duration(savings.seconds * 1_000)} since this router started, at the speeds learned from the engines.`;
  const accounts = recent?.accounts ?? [];
  const period = recent && `last ${duration(recent.seconds * 1_000)}`;
  return html`<section class="page">
    <div class="bar-of-tools">
      <h2>Savings</h2>
      <p class="hint">${since}</p>
    </div>
    <div class="charts">
      <${Shares} label="Cached prompt tokens by tier" period=${period} parts=${tiers(accounts)} none="No cache hits" />
      <${Shares} label="Computed prompt tokens by cause" period=${period} parts=${causes(accounts)} none="No computed tokens" />
    </div>
    <${Table} label="Savings" columns=${savingsColumns} rows=${savings?.accounts ?? []} id=${(row) => `${row.pool}-${row.tenant}`} sort="-saved_seconds" empty=${savings ? "No requests yet." : "Loading…"} />
  </section>`;
}
