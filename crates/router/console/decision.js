// One routing decision with the terms of every candidate.
import { html } from "./html.js";
import { Table } from "./table.js";
import { NONE, OUTCOMES, classOf, count, duration, look, outcomeOf, percent, reusedShare, splitName, time, whyUnsent } from "./format.js";

const PARTS = [
  ["queue_ms", "Queue", "a"],
  ["fetch_ms", "Load blocks", "b"],
  ["prefill_ms", "Prefill", "c"],
  ["transfer_ms", "Transfer", "d"],
  ["others_ms", "Delay for others", "e"],
  ["batch_ms", "Slower steps", "f"],
  ["memory_ms", "KV memory", "g"],
  ["risk_ms", "SLOs at risk", "h"],
  ["slowdown_ms", "Slow worker", "i"],
];
const words = (name) => String(name).replaceAll("_", " ");

export const Name = ({ name }) => {
  const [host, rest] = splitName(name);
  return html`<span class="name" title=${name}><span>${host}</span><span>${rest}</span></span>`;
};

const cached = (row) => row.gpu_tokens + row.cpu_tokens + row.shared_tokens + row.peer_tokens;
const ms = (key, label, hint) => ({
  key,
  label,
  hint,
  width: "80px",
  optional: true,
  number: true,
  value: (row) => row[key],
  cell: (row) => (row[key] ? duration(row[key]) : NONE),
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
    cell: (row) => html`<span class=${row.worker === decision.chosen ? "badge good" : ""}>${outcome(decision, row)}</span>`,
  },
  {
    key: "cost_ms",
    label: "Cost",
    hint: "Estimated time to first token, with slower steps, memory and the delay for other requests. The lowest cost wins; the policy decides among nearly equal ones.",
    width: "178px",
    number: true,
    value: (row) => row.cost_ms,
    cell: (row) => html`<span class="cost"><${Bar} row=${row} longest=${longest} /><b>${duration(row.cost_ms)}</b></span>`,
  },
  ms("queue_ms", "Queue", "Time until the prefill starts"),
  ms("fetch_ms", "Load", "Time to load cached blocks from other tiers"),
  ms("prefill_ms", "Prefill", "Time to compute the new tokens"),
  ms("transfer_ms", "Transfer", "Time to send the KV blocks to the decode worker"),
  ms("others_ms", "Others", "Delay that this prefill adds for later requests"),
  ms("paid_ms", "Credit", "Discount that sends a request with a hot prefix to an idle worker"),
  { key: "new", label: "New", hint: "Prompt tokens to compute", width: "68px", number: true, value: (row) => row.new_tokens, cell: (row) => count(row.new_tokens) },
  { key: "cached", label: "Cached", hint: "Prompt tokens in a cache that the worker can use", width: "76px", number: true, value: cached, cell: (row) => html`<span title=${tiers(row)}>${count(cached(row))}</span>` },
  { key: "in_flight", label: "In flight", hint: "Requests on the worker", width: "78px", number: true, value: (row) => row.in_flight },
  {
    key: "why",
    label: "Why no hit",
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
  ${PARTS.map(([key, label, part]) => row[key] > 0 && html`<i class=${part} title=${label} style=${{ width: `${(100 * row[key]) / longest}%` }}></i>`)}
</span>`;

/** The decisions and the unsent requests of a page of `/cairn/decisions`, newest first. */
export const requestsOf = ({ decisions, unsent = [] }) => [...decisions, ...unsent].sort((a, b) => b.at_ms - a.at_ms);

const Facts = ({ facts }) => html`<dl class="facts">
  ${facts.filter(Boolean).map(([name, value]) => html`<div><dt>${name}</dt><dd title=${value}>${value}</dd></div>`)}
</dl>`;

function requestFacts(request) {
  const { request_id, trace_id, at_ms, pool, targets } = request;
  const facts = [
    ["Request", request_id],
    ["Trace", trace_id],
    ["Time", time(at_ms)],
    ["Pool", pool],
  ];
  if (!targets) return Number.isInteger(request.class) ? [...facts, ["Class", classOf(request)]] : facts;
  const named = [targets.ttft_ms && `TTFT ${duration(targets.ttft_ms)}`, targets.tpot_ms && `TPOT ${duration(targets.tpot_ms)}`];
  return [...facts, ["Class", classOf(targets)], ["SLOs", named.filter(Boolean).join(", ")], ["Outcome", look(OUTCOMES, outcomeOf(targets))[1]]];
}

/** `decision`: an element of `/cairn/decisions`; `undefined` while it is loaded, `null` if the router has forgotten it. */
export function Decision({ decision }) {
  const back = html`<a class="back" href="#decisions">← All decisions</a>`;
  if (decision === undefined) return html`<section class="page">${back}<p class="empty">Loading…</p></section>`;
  if (decision === null) {
    return html`<section class="page">${back}<p class="empty">This router no longer has the decision: it keeps the latest ones only.</p></section>`;
  }
  const { candidates } = decision;
  if (!candidates) {
    return html`<section class="page">
      <div class="bar-of-tools">${back}<h2>Request without a worker</h2></div>
      <${Facts} facts=${[...requestFacts(decision), ["Ended with", whyUnsent(decision)]]} />
    </section>`;
  }
  const total = (row) => PARTS.reduce((sum, [key]) => sum + Math.max(row[key], 0), 0);
  const longest = Math.max(...candidates.map(total), 1e-6);
  const chosen = candidates.find((row) => row.worker === decision.chosen);
  const facts = [
    ...requestFacts(decision),
    ["Prompt", decision.tokens ? `${count(decision.tokens)} tokens, ${percent(reusedShare(decision.tokens, chosen?.new_tokens))} reused` : "Not read; routed by load"],
    chosen && cached(chosen) > chosen.gpu_tokens && ["Cached tokens", tiers(chosen)],
    ["Policy", `${decision.policy}: ${words(decision.reason)}`],
    decision.wait_reason && ["Waited", `${count(decision.wait_ms)} ms: ${words(decision.wait_reason)}`],
    chosen?.risk_ms > 0 && ["At risk", `${chosen.others_at_risk.toFixed(2)} other responses; itself ${percent(chosen.own_risk)}`],
    decision.predicted && ["Predicted", times(decision.predicted)],
    decision.real && ["Real", times(decision.real)],
    ["Decided in", `${decision.took_us} µs`],
    ["Tokens known", decision.degraded ? `not exactly: ${words(decision.degraded)}` : "exactly"],
    decision.shadow && ["Shadow policy", decision.shadow],
  ];
  return html`<section class="page">
    <div class="bar-of-tools">
      ${back}
      <h2>Decision</h2>
      <span class="keys">${PARTS.map(([, label, part]) => html`<span class="key"><i class=${`swatch ${part}`}></i>${label}</span>`)}</span>
    </div>
    <${Facts} facts=${facts} />
    <${Table}
      label="Candidates"
      columns=${columns(decision, longest)}
      rows=${candidates}
      id=${(row) => row.id}
      sort="cost_ms"
      marked=${(row) => (row.worker === decision.chosen ? "marked" : "")}
    />
    ${advice(candidates).map((text) => html`<p class="hint advice">${text}</p>`)}
  </section>`;
}
