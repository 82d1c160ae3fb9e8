// The columns of all tables except that of candidates.
import { html } from "./html.js";
import { COST, Name } from "./decision.js";
import { NONE, OUTCOMES, STATES, SYNC, bytes, classOf, count, duration, look, outcomeOf, percent, reusedShare, short, stateOf, statusOf, syncOf, time } from "./format.js";

export const Badge = ({ table, name }) => {
  const [kind, text, meaning] = look(table, name);
  return html`<span class=${`badge ${kind}`} title=${meaning}>${text}</span>`;
};

const Fill = ({ share, text, title }) => html`<span class="fill" title=${title}>
  <span class="meter" aria-hidden="true"><i style=${{ width: `${Math.min(100, 100 * (share ?? 0))}%` }}></i></span>${text}
</span>`;

const cells = (key, label, hint, width, cell) => ({
  key,
  label,
  hint,
  width,
  number: true,
  value: (row) => row[key],
  cell: cell && ((row) => cell(row[key], row)),
});

const poolColumn = { key: "pool", label: "Pool", width: "100px", fit: true, value: (row) => row.pool, cell: (row) => html`<span title=${row.pool}>${row.pool || "unknown"}</span>` };
const tenantColumn = { key: "tenant", label: "Tenant", width: "90px", fit: true, optional: true, value: (row) => row.tenant, cell: (row) => row.tenant || NONE };
const groupColumn = { key: "group", label: "Group", hint: "Ranks that make each step together", width: "150px", optional: true, value: (row) => row.group, cell: (row) => (row.group ? html`<${Name} name=${row.group} />` : NONE) };

export const modelColumns = [
  { ...poolColumn, label: "Model", width: "200px" },
  cells("requests", "Requests / min", "Requests that this router completed in the last minute", "130px", count),
  cells("slo_attainment", "SLO attainment", "Share of the last minute's requests that met their SLOs", "140px", percent),
  cells("reused", "Tokens reused", "Share of the last minute's prompt tokens that were cached", "150px", (share) => (share == null ? NONE : html`<${Fill} share=${share} text=${percent(share)} />`)),
  cells("engines", "Engines", "Engines that take requests", "100px", count),
  cells("engines_needed", "Needed", "Engines that the demand of all routers needs", "100px", (n, row) => (n > row.engines ? html`<span class="badge warn">${count(n)}</span>` : count(n))),
];

export const roleColumns = [
  { ...poolColumn, label: "Model", width: "200px" },
  { key: "role", label: "Role", width: "100px", value: (row) => row.role },
  cells("engines", "Engines", "Engines of this role that take requests", "100px", count),
  cells("needed", "Needed", "Engines of this role that the demand of all routers needs", "260px", (n, row) => html`<${Fill} share=${n / Math.max(row.engines, 1)} text=${html`<span class=${n > row.engines ? "badge warn" : ""}>${count(Math.ceil(n))}</span>`} />`),
];

/** `load(row)` is the length of a worker's bar, from 0 to 1. */
export const workerColumns = (load) => [
  { key: "worker", label: "Worker", width: "240px", least: "180px", value: (row) => row.worker, cell: (row) => html`<${Name} name=${row.worker} />` },
  { key: "state", label: "State", width: "112px", value: stateOf, cell: (row) => html`<${Badge} table=${STATES} name=${stateOf(row)} />` },
  poolColumn,
  groupColumn,
  { key: "role", label: "Role", width: "72px", value: (row) => row.role },
  cells("in_flight", "In flight", "Requests on the worker, from all routers. The bars of a role with spare engines are shorter", "104px", (n, row) => html`<${Fill} share=${load(row)} text=${count(n)} />`),
  cells("waiting", "Waiting", "Requests that wait for their first token", "84px", count),
  cells("kv_usage", "KV in use", "Share of the KV cache that running requests use", "88px", percent),
  {
    ...cells("gpu_tokens", "GPU cache", "Cached tokens in GPU memory", "126px"),
    cell: (row) => {
      const share = row.gpu_capacity_tokens ? row.gpu_tokens / row.gpu_capacity_tokens : null;
      const title = share == null ? "" : `${count(row.gpu_tokens)} of ${count(row.gpu_capacity_tokens)} tokens`;
      return html`<${Fill} share=${share} text=${share == null ? short(row.gpu_tokens) : percent(share)} title=${title} />`;
    },
  },
  { ...cells("cpu_tokens", "CPU cache", "Cached tokens in CPU memory", "92px", (n) => (n ? short(n) : NONE)), optional: true },
  { ...cells("shared_tokens", "Shared", "Cached tokens in shared storage", "76px", (n) => (n ? short(n) : NONE)), optional: true },
  { key: "sync_state", label: "Cache data", hint: "Whether the index knows the caches exactly", width: "116px", value: syncOf, cell: (row) => html`<${Badge} table=${SYNC} name=${syncOf(row)} />` },
];

const plainDecisionColumns = [
  { key: "at_ms", label: "Time", width: "84px", value: (row) => row.at_ms, cell: (row) => time(row.at_ms) },
  { key: "request_id", label: "Request", width: "290px", least: "80px", value: (row) => row.request_id, cell: (row) => html`<span class="mono" title=${row.request_id}>${row.request_id}</span>` },
  poolColumn,
  tenantColumn,
  cells("tokens", "Prompt", "Prompt tokens", "76px", (n) => count(n || null)),
  { key: "reused", label: "Reused", hint: "Share of the prompt that the worker had cached", width: "120px", least: "84px", number: true, value: (row) => reused(row), cell: (row) => (row.chosen && row.tokens ? html`<${Fill} share=${reused(row)} text=${percent(reused(row))} />` : NONE) },
  { key: "chosen", label: "Worker", width: "256px", least: "120px", value: (row) => row.chosen, cell: (row) => (row.chosen ? html`<${Name} name=${row.chosen} />` : NONE) },
  { key: "reason", label: "Reason", width: "160px", least: "90px", value: (row) => row.reason?.replaceAll("_", " ") ?? statusOf(row) },
  cells("cost_ms", "Cost in ms", COST, "92px", count),
];

const target = (key, label, hint) => ({ key, label, hint, width: "80px", optional: true, number: true, value: (row) => row.targets?.[key], cell: (row) => duration(row.targets?.[key]) });

const hasClass = (row) => Number.isInteger((row.targets ?? row).class);

const classColumn = { key: "class", label: "Class", width: "96px", least: "70px", value: (row) => (row.targets ?? row).class, cell: (row) => (hasClass(row) ? classOf(row.targets ?? row) : NONE) };

const targetColumns = [
  target("ttft_ms", "TTFT SLO", "SLO for the time to first token"),
  target("tpot_ms", "TPOT SLO", "SLO for the time per output token"),
  { key: "outcome", label: "Outcome", width: "128px", value: (row) => row.targets && outcomeOf(row.targets), cell: (row) => (row.targets ? html`<${Badge} table=${OUTCOMES} name=${outcomeOf(row.targets)} />` : NONE) },
];
const columnsWithClass = [...plainDecisionColumns, classColumn];
const allDecisionColumns = [...columnsWithClass, ...targetColumns];

/** `rows`: decisions, and requests that never got a worker. Class and targets have columns only if a row has any. */
export function decisionColumns(rows) {
  if (rows.some((row) => row.targets)) return allDecisionColumns;
  return rows.some(hasClass) ? columnsWithClass : plainDecisionColumns;
}

export const prefixColumns = [
  { key: "key", label: "Key", hint: "End of the key of the prefix's last block", width: "110px", value: (row) => row.key, cell: (row) => html`<span class="mono">${row.key}</span>` },
  cells("tokens", "Length", "Tokens", "100px", count),
  cells("reuses", "Reused", "Requests that found it cached on their worker", "100px", count),
  cells("saved_tokens", "Tokens saved", "Length times reuses", "130px", short),
  poolColumn,
  { key: "worker", label: "Last reused on", width: "280px", value: (row) => row.worker, cell: (row) => html`<${Name} name=${row.worker} />` },
];

export const memberColumns = [
  { key: "id", label: "Node", width: "70px", value: (row) => row.id },
  { key: "address", label: "Address", width: "260px", value: (row) => row.address },
  { key: "role", label: "Role", width: "120px", value: (row) => row.role, cell: (row) => html`<span class=${`badge ${memberKind(row)}`}>${row.role}</span>` },
  cells("term", "Term", "Raft term", "80px", count),
  cells("applied_index", "Applied", "Last log entry that the node has applied", "110px", (n) => (n ? count(n) : NONE)),
  cells("lag", "Lag", "Log entries behind the newest node", "80px", count),
  cells("log_bytes", "Log", "Size of the log on disk", "100px", bytes),
  { key: "disk_alarm", label: "Problem", width: "300px", value: (row) => row.disk_alarm, cell: (row) => row.disk_alarm ?? NONE },
];

const hours = (seconds) => duration(seconds * 1_000);

export const savingsColumns = [
  poolColumn,
  { key: "tenant", label: "Tenant", width: "200px", value: (row) => row.tenant, cell: (row) => row.tenant || NONE },
  cells("requests", "Requests", "Completed requests", "110px", count),
  cells("prompt_tokens", "Prompt tokens", "Prompt tokens of these requests", "130px", short),
  cells("output_tokens", "Output tokens", "Also those of responses that ended early", "130px", short),
  cells("saved_tokens", "Tokens saved", "Prompt tokens that were cached", "200px", (n, row) => html`<${Fill} share=${n / Math.max(row.prompt_tokens, 1)} text=${`${short(n)}, ${percent(n / Math.max(row.prompt_tokens, 1))}`} />`),
  cells("saved_seconds", "Prefill time saved", "Time that engines would have spent on the cached tokens", "160px", hours),
  cells("prefill_seconds", "Prefill time spent", "Time that engines spent on the other tokens", "160px", hours),
];

// Pools are sized for nine requests in ten.
const ATTAINMENT_MIN = 0.9;
const attainment = (row) => (row.slo_requests ? row.slo_met / row.slo_requests : null);
const latency = (key, label, hint) => cells(key, label, hint, "92px", duration);

const allTrafficColumns = [
  { ...poolColumn, label: "Model" },
  { key: "class", label: "Class", width: "80px", fit: true, optional: true, value: (row) => row.class, cell: (row) => row.class || NONE },
  tenantColumn,
  cells("requests", "Requests", "Requests that have ended", "90px", count),
  cells("failed", "Failed", "Status 429 or 5xx, or the response broke off", "72px", (n) => (n ? html`<span class="badge bad">${count(n)}</span>` : "0")),
  {
    ...cells("slo_attainment", "SLO attainment", "Share of the requests with SLOs that met them", "130px"),
    value: attainment,
    cell: (row) => html`<span class=${row.slo_requests && attainment(row) < ATTAINMENT_MIN ? "badge warn" : ""} title=${`${row.slo_met} of ${row.slo_requests}`}>${percent(attainment(row))}</span>`,
  },
  latency("ttft_p50_ms", "TTFT p50", "Time to first token, with all waits and retries"),
  latency("ttft_p95_ms", "TTFT p95", "Time to first token, with all waits and retries"),
  latency("tpot_p50_ms", "TPOT p50", "Time per output token"),
  latency("tpot_p95_ms", "TPOT p95", "Time per output token"),
  { ...latency("duration_p95_ms", "End-to-end p95", "Time to the end of a complete response"), width: "124px" },
  cells("input_tokens", "Prompt", "Prompt tokens of requests that an engine has begun to answer", "84px", short),
  cells("output_tokens", "Output", "Output tokens, also of responses that ended early", "84px", short),
];
const trafficColumnsWithoutSlos = allTrafficColumns.filter((column) => column.key !== "slo_attainment");

export const trafficColumns = (rows) => (rows.some((row) => row.slo_requests) ? allTrafficColumns : trafficColumnsWithoutSlos);

const EVENTS = {
  joined: ["good", "Joined"],
  left: ["idle", "Left"],
  drain_started: ["warn", "Drain started"],
  drain_ended: ["good", "Drain ended"],
  failing: ["bad", "Failing"],
  stalled: ["bad", "Stalled"],
  recovered: ["good", "Recovered"],
  cache_inexact: ["warn", "Cache data inexact"],
  cache_exact: ["good", "Cache data exact"],
  engines_lost: ["bad", "Engines lost"],
  finding_began: ["warn", "Finding began"],
  finding_spread: ["warn", "Finding spread"],
  finding_ended: ["good", "Finding ended"],
  slos_changed: ["idle", "SLOs changed"],
  change: ["idle", "Operator's change"],
};

export const eventColumns = [
  { key: "at_ms", label: "Time", width: "120px", value: (row) => row.at_ms, cell: (row) => time(row.at_ms) },
  { key: "kind", label: "Event", width: "170px", value: (row) => row.kind, cell: (row) => html`<${Badge} table=${EVENTS} name=${row.kind} />` },
  cells("count", "Workers", "Number of workers", "90px", count),
  { ...poolColumn, cell: (row) => (row.detail && !row.pool ? NONE : poolColumn.cell(row)) },
  { key: "workers", label: "Details", width: "640px", least: "300px", cell: (row) => html`<span title=${details(row)}>${details(row)}</span>` },
];

const details = ({ detail, workers, count: all }) => detail ?? `${workers.join(", ")}${all > workers.length ? ` and ${count(all - workers.length)} more` : ""}`;

const reused = (row) => reusedShare(row.tokens, row.new_tokens);
const memberKind = (row) => (row.disk_alarm || row.lag == null ? "bad" : row.role === "leader" ? "good" : "idle");
