// One routing decision with the terms of every candidate.
import { html } from "./html.js";
import { Table } from "./table.js";
import { NONE, OUTCOMES, classOf, count, duration, look, outcomeOf, percent, reusedShare, splitName, statusOf, time } from "./format.js";

// The terms of the cost. Each has a column, and a colour in the bar.
const PARTS = [
  { key: "queue_ms", label: "Queue", colour: "a", hint: "Time until the prefill starts" },
  { key: "fetch_ms", label: "Fetch", colour: "b", hint: "Time to load cached blocks from other tiers" },
  { key: "prefill_ms", label: "Prefill", colour: "c", hint: "Time to compute the new tokens" },
  { key: "transfer_ms", label: "Transfer", colour: "d", hint: "Time to send the KV blocks to the decode worker" },
  { key: "others_ms", label: "Penalty", colour: "e", hint: "Delay that this prefill adds for later requests" },
  { key: "batch_ms", label: "Batch", colour: "f", hint: "Slower steps, for this response and the others in the batch" },
  { key: "memory_ms", label: "Memory", colour: "g", hint: "KV memory that the request takes until its response ends" },
  { key: "risk_ms", label: "Risk", colour: "h", hint: "SLO misses that the request is expected to cause" },
  { key: "slowdown_ms", label: "Slow", colour: "i", hint: "Time by which the response takes longer because the worker is slow" },
];
const CREDIT = { key: "paid_ms", label: "Credit", hint: "Discount that sends a request with a hot prefix to an idle worker" };
const EXCLUDED = "This request must not go there: an earlier attempt failed there, or the worker can't serve it";
export const COST = "What the choice costs this request and the others: its estimated TTFT, plus penalties. It isn't a time that the client sees";
const tenths = new Intl.NumberFormat("en", { minimumFractionDigits: 1, maximumFractionDigits: 1 });
const words = (name) => String(name).replaceAll("_", " ");

export const Name = ({ name }) => {
  const [host, rest] = splitName(name);
  return html`<span class="name" title=${name}><span>${host}</span><span>${rest}</span></span>`;
};

const cached = (row) => row.gpu_tokens + row.cpu_tokens + row.shared_tokens + row.peer_tokens;

/** A candidate whose terms add up to its cost as they are shown: in tenths of a ms, and with the credit negative. */
function rounded(candidate) {
  const row = { ...candidate };
  const cost = Math.round(10 * candidate.cost_ms);
  let exact = 0;
  let shown = 0;
  for (const { key } of PARTS) {
    exact += candidate[key];
    const part = Math.round(10 * exact) - shown;
    row[key] = part / 10;
    shown += part;
  }

  // A credit lowers the cost to 0 at most.
  row.paid_ms = candidate.paid_ms ? Math.min(0, cost - shown) / 10 : 0;
  row.cost_ms = shown / 10 + row.paid_ms;
  return row;
}

const termColumn = ({ key, label, hint }) => ({
  key,
  label,
  hint: `${hint}, in ms`,
  width: "76px",
  optional: true,
  number: true,
  value: (row) => row[key],
  cell: (row) => (row[key] ? tenths.format(row[key]) : NONE),
});

const columns = (decision, longest) => [
  {
    key: "worker",
    label: "Worker",
    width: "230px",
    least: "180px",
    value: (row) => row.worker,
    cell: (row) => html`<${Name} name=${row.worker} />`,
  },
  {
    key: "note",
    label: "Outcome",
    width: "122px",
    value: (row) => outcome(decision, row),
    cell: (row) => html`<span class=${row.worker === decision.chosen ? "badge good" : ""} title=${row.why_not === "excluded" ? EXCLUDED : undefined}>${outcome(decision, row)}</span>`,
  },
  {
    key: "cost_ms",
    label: "Cost in ms",
    hint: `${COST}. It is the sum of the terms to its right. The lowest cost wins; the policy decides among nearly equal ones.`,
    width: "178px",
    number: true,
    value: (row) => row.cost_ms,
    cell: (row) => html`<span class="cost"><${Bar} row=${row} longest=${longest} /><b>${tenths.format(row.cost_ms)}</b></span>`,
  },
  ...[...PARTS, CREDIT].map(termColumn),
  { key: "new", label: "New", hint: "Prompt tokens to compute", width: "68px", number: true, value: (row) => row.new_tokens, cell: (row) => count(row.new_tokens) },
  { key: "cached", label: "Cached", hint: "Prompt tokens in a cache that the worker can use", width: "76px", number: true, value: cached, cell: (row) => html`<span title=${tiers(row)}>${count(cached(row))}</span>` },
  { key: "in_flight", label: "In flight", hint: "Requests on the worker", width: "78px", number: true, value: (row) => row.in_flight },
  {
    key: "why",
    label: "No cache hit",
    hint: "Why the worker has nothing of the prompt cached",
    width: "240px",
    least: "150px",
    cell: (row) => html`<span class="dim">${(row.why_zero ?? []).map((reason) => words(reason.why)).join(", ")}</span>`,
  },
];

/** Each reason for a miss once, with what to do. */
function advice(candidates) {
  const reasons = candidates.flatMap((row) => row.why_zero ?? []);
  return [...new Set(reasons.map((reason) => `${words(reason.why)}: ${reason.advice}`))];
}

const tiers = (row) =>
  `GPU ${row.gpu_tokens}, CPU ${row.cpu_tokens}, shared ${row.shared_tokens}, other workers ${row.peer_tokens}`;

const times = ({ ttft_ms, tpot_ms, e2e_ms }) =>
  [ttft_ms && `TTFT ${duration(ttft_ms)}`, tpot_ms && `TPOT ${duration(tpot_ms)}`, `${duration(e2e_ms)} in all`].filter(Boolean).join(", ");

function outcome(decision, row) {
  if (row.worker === decision.chosen) return "Chosen";
  if (row.worker === decision.decode) return "Decode";
  if (row.why_not) return words(row.why_not);
  return row.worker === decision.runner_up ? "Second best" : "Possible";
}

const Bar = ({ row, longest }) => html`<span class="bar" aria-hidden="true">
  ${PARTS.map(({ key, label, colour }) => row[key] > 0 && html`<i class=${colour} title=${label} style=${{ width: `${(100 * row[key]) / longest}%` }}></i>`)}
</span>`;

const Facts = ({ facts }) => html`<dl class="facts">
  ${facts.filter(Boolean).map(([name, value]) => html`<div><dt>${name}</dt><dd title=${value}>${value}</dd></div>`)}
</dl>`;

function requestFacts(request) {
  const { request_id, trace_id, at_ms, pool, targets } = request;
  const facts = [
    ["Request", request_id],
    ["Trace", trace_id],
    ["Time", time(at_ms)],
    pool && ["Pool", pool],
    request.tenant && ["Tenant", request.tenant],
  ];
  if (!targets) return Number.isInteger(request.class) ? [...facts, ["Class", classOf(request)]] : facts;
  const named = [targets.ttft_ms && `TTFT ${duration(targets.ttft_ms)}`, targets.tpot_ms && `TPOT ${duration(targets.tpot_ms)}`];
  return [...facts, ["Class", classOf(targets)], ["SLOs", named.filter(Boolean).join(", ")], ["Outcome", look(OUTCOMES, outcomeOf(targets))[1]]];
}

/** What the client saw, and where each attempt went. */
function clientFacts({ request }) {
  if (!request) return [];
  const attempts = request.attempts.map(({ worker, failure }) => `${worker ?? "a removed worker"}${failure ? ` (${words(failure)})` : ""}`);
  return [
    ["Client got", request.status == null ? "No end yet" : `${statusOf(request)}; ${times(request)}`],
    attempts.length > 1 && ["Attempts", attempts.join(", then ")],
  ];
}

/**
 * `decision`: an element of `/cairn/decisions`; `undefined` while it is loaded, `null` if the router doesn't have it. The page then shows
 * `missing`. `back` is the address of the list.
 */
export function Decision({ decision, missing, back }) {
  const keys = PARTS.map(({ label, colour, hint }) => html`<span class="key" title=${hint}><i class=${`swatch ${colour}`}></i>${label}</span>`);
  // The link is the same element in every state, so that it keeps the focus.
  return html`<section class="page">
    <div class="bar-of-tools">
      <a class="back" href=${back}>← Decisions</a>
      ${decision && html`<h2>${decision.candidates ? "Decision" : "Request without a worker"}</h2>`}
      ${decision?.candidates && html`<span class="keys">${keys}</span>`}
    </div>
    ${decision === null ? html`<p class="empty">${missing}</p>` : html`<${Details} decision=${decision} />`}
  </section>`;
}

function Details({ decision }) {
  if (decision === undefined) return html`<p class="empty">Loading…</p>`;
  const { candidates } = decision;
  if (!candidates) return html`<${Facts} facts=${[...requestFacts(decision), ["Ended with", statusOf(decision)], ...clientFacts(decision)]} />`;

  const total = (row) => PARTS.reduce((sum, { key }) => sum + Math.max(row[key], 0), 0);
  const longest = Math.max(...candidates.map(total), 1e-6);
  const chosen = candidates.find((row) => row.worker === decision.chosen);
  const facts = [
    ...requestFacts(decision),
    ...clientFacts(decision),
    ["Prompt", decision.tokens ? `${count(decision.tokens)} tokens, ${percent(reusedShare(decision.tokens, chosen?.new_tokens))} reused` : "Not read; routed by load"],
    chosen && cached(chosen) > chosen.gpu_tokens && ["Cached tokens", tiers(chosen)],
    ["Policy", `${decision.policy}: ${words(decision.reason)}`],
    decision.wait_reason && ["Waited", `${count(decision.wait_ms)} ms: ${words(decision.wait_reason)}`],
    chosen?.risk_ms > 0 && ["At risk", `${chosen.others_at_risk.toFixed(2)} other responses; itself ${percent(chosen.own_risk)}`],
    decision.predicted && ["Predicted", times(decision.predicted)],
    decision.real && ["Real", times(decision.real)],
    ["Decided in", `${decision.took_us} µs`],
    ["Tokens known", decision.degraded ? `not exactly: ${words(decision.degraded)}` : "exactly"],
    decision.workers > candidates.length && ["Candidates", `the best ${candidates.length} of ${count(decision.workers)}`],
    decision.shadow && ["Shadow policy", decision.shadow],
  ];
  return html`
    <${Facts} facts=${facts} />
    <${Table}
      label="Candidates"
      columns=${columns(decision, longest)}
      rows=${candidates.map(rounded)}
      id=${(row) => row.id}
      sort="cost_ms"
      marked=${(row) => (row.worker === decision.chosen ? "marked" : "")}
    />
    ${advice(candidates).map((text) => html`<p class="hint advice">${text}</p>`)}
  `;
}
