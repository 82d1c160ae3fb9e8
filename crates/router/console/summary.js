// The figures of the last minute, and the charts above every view.
import { html } from "./html.js";
import { Chart } from "./chart.js";
import { hasLostIndex } from "./lost_index.js";
import { NONE, STATES, count, duration, look, percent, rate, roundDuration, short } from "./format.js";

const sum = (samples, key) => samples.reduce((total, sample) => total + sample[key], 0);

export function Summary({ fleet, samples, stepMs, range, colours }) {
  const shown = samples.filter((sample) => sample.at_ms > fleet.at_ms - range * 60_000);
  const minute = samples.filter((sample) => sample.at_ms > fleet.at_ms - 60_000);
  // A busy or suspended router takes its samples late.
  const before = samples.at(-minute.length - 1);
  const seconds = minute.length && (minute.at(-1).at_ms - (before?.at_ms ?? minute[0].at_ms - stepMs)) / 1_000;
  const times = shown.map((sample) => sample.at_ms / 1_000);
  const span = [fleet.at_ms / 1_000 - range * 60, fleet.at_ms / 1_000];
  const share = (part, whole) => shown.map((sample) => (sample[whole] ? sample[part] / sample[whole] : null));
  const ready = fleet.workers.filter((row) => row.state === "ready").length;
  const failing = fleet.workers.filter((row) => look(STATES, row.state)[0] === "bad").length;
  const allWell = hasLostIndex(fleet) ? html`<span class="bad">list is outdated</span>` : "none failing";
  const reported = sum(minute, "reported_prompt_tokens");
  const hits = reported ? sum(minute, "reported_cached_tokens") / reported : sum(minute, "predicted_tokens") / sum(minute, "prompt_tokens");
  // Both lines cover the same requests. Only where engines report nothing does the prediction cover all.
  const predicted = sum(shown, "reported_prompt_tokens") ? share("reported_predicted_tokens", "reported_prompt_tokens") : share("predicted_tokens", "prompt_tokens");
  const tiles = [
    ["Workers ready", html`${count(ready)}<small> of ${count(fleet.workers_total)}</small>`, failing ? html`<span class="bad">${count(failing)} failing</span>` : allWell],
    ["Requests / s", seconds ? rate(sum(minute, "requests") / seconds) : NONE, `${count(fleet.in_flight)} in flight`],
    ["Tokens reused", percent(hits), `of ${short(reported || sum(minute, "prompt_tokens"))} a minute`],
    ["Failed requests", count(sum(minute, "failures")), "in the last minute"],
  ];
  // With targets, the failed requests are among the missed ones.
  if (sum(samples, "target_requests")) {
    const [all, met] = [sum(minute, "target_requests"), sum(minute, "requests_in_time")];
    tiles.pop();
    tiles.unshift(["SLO attainment", percent(met / all), `${count(all - met)} missed, ${count(sum(minute, "failures"))} failed`]);
  }
  // It rejects new requests on purpose, and nobody judges those.
  if (fleet.draining) tiles[0] = ["This router", "Stopping", `${count(fleet.in_flight)} still in flight`];
  const hasSlos = fleet.slos?.length > 0 || sum(shown, "target_requests") > 0;
  const axes = { theme: colours, times, span, marks: (fleet.changes ?? []).filter((change) => change.at_ms > span[0] * 1_000) };
  const latency = (name, key) => html`<${Chart} label=${fleet.has_batch_class ? `${key.toUpperCase()} without batch classes` : `${name} (${key.toUpperCase()})`} ...${axes} format=${duration} tick=${roundDuration} none="Only for streams" series=${[
    { label: "p50", colour: "a", values: shown.map((sample) => sample[`${key}_p50_ms`]) },
    { label: "p95", colour: "c", values: shown.map((sample) => sample[`${key}_p95_ms`]) },
  ]} />`;
  return html`<section class=${hasSlos ? "summary with-slos" : "summary"} aria-label="Summary">
    <dl class="tiles">
      ${tiles.map(([name, value, more]) => html`<div><dt>${name}</dt><dd>${value}</dd><dd class="more">${more}</dd></div>`)}
    </dl>
    ${hasSlos && html`<${Chart} label="SLO attainment" ...${axes} format=${percent} max=${1} series=${[{ label: "met", colour: "a", values: share("requests_in_time", "target_requests") }]} />`}
    <${Chart} label="Prompt tokens reused" ...${axes} format=${percent} max=${1} series=${[
      { label: "reported", colour: "a", values: share("reported_cached_tokens", "reported_prompt_tokens") },
      { label: "predicted", colour: "b", dashed: true, values: predicted },
    ]} />
    ${latency("Time to first token", "ttft")}
    ${hasSlos && latency("Time per output token", "tpot")}
  </section>`;
}
