// Numbers, times and names as people read them.
const compact = new Intl.NumberFormat("en", { notation: "compact", maximumFractionDigits: 1 });
const whole = new Intl.NumberFormat("en", { maximumFractionDigits: 0 });
const clock = new Intl.DateTimeFormat("en-GB", { hour: "2-digit", minute: "2-digit", second: "2-digit" });
const day = new Intl.DateTimeFormat("en-GB", { day: "numeric", month: "short" });

export const NONE = "–";
export const count = (n) => (n == null ? NONE : whole.format(n));
export const short = (n) => (n == null ? NONE : compact.format(n));

/** Only all is "100 %", and only nothing is "0 %". */
export function percent(share) {
  if (share == null || Number.isNaN(share)) return NONE;
  if (share > 0.99 && share < 1) return `${Math.min(99.9, share * 100).toFixed(1)} %`;
  if (share > 0 && share < 0.01) return `${Math.max(0.1, share * 100).toFixed(1)} %`;
  return `${Math.round(share * 100)} %`;
}

/** Requests per second. One request in a minute isn't "0.0". */
export const rate = (n) => n.toFixed(n > 0 && n < 0.1 ? 2 : 1);

/** The cached share of a prompt. Routers don't read the inputs of embeddings, which then have no `tokens`. */
export const reusedShare = (tokens, newTokens) => (tokens && newTokens != null ? 1 - newTokens / tokens : null);

/** Milliseconds with a unit that keeps the number short. */
export function duration(ms) {
  if (ms == null) return NONE;
  if (ms >= 7_200_000) return `${short(ms / 3_600_000)} h`;
  if (ms >= 100_000) return `${whole.format(ms / 60_000)} min`;
  if (ms >= 1_000) return `${(ms / 1_000).toFixed(ms < 10_000 ? 2 : 1)} s`;
  return `${ms >= 10 || ms < 0.05 ? Math.round(ms) : ms.toFixed(1)} ms`;
}

/** The same for an axis, where all numbers are round. */
export const roundDuration = (ms) => (ms >= 1_000 ? `${Number((ms / 1_000).toPrecision(2))} s` : `${Number(ms.toPrecision(2))} ms`);

export function time(ms) {
  const at = new Date(ms);
  const today = new Date().toDateString() === at.toDateString();
  return today ? clock.format(at) : `${day.format(at)} ${clock.format(at)}`;
}

export function bytes(n) {
  if (!n) return NONE;
  const unit = Math.min(Math.floor(Math.log2(n) / 10), 4);
  const value = n / 2 ** (10 * unit);
  return `${value < 10 && unit ? value.toFixed(1) : Math.round(value)} ${["B", "KiB", "MiB", "GiB", "TiB"][unit]}`;
}

/** A worker's name without `http://` in two parts: the host may be cut short, the port and rank never. */
export function splitName(name) {
  const parts = name.match(/^\w+:\/\/(\[.*?\]|[^:/#]+)(.*)$/);
  return parts ? parts.slice(1) : [name, ""];
}

/** How each state of a worker is shown: class, text, and what it means. */
export const STATES = {
  ready: ["good", "Ready", "Takes requests."],
  lent: ["good", "Lent", "Runs a batch job, because the other requests don't need it. They get it back when they do."],
  failing: ["bad", "Failing", "Its engine doesn't pass health checks, or refused a connection. It gets no requests."],
  stalled: ["bad", "Stalled", "It accepts requests and makes no progress. It gets requests again when it answers a probe."],
  sibling_failed: ["bad", "Group failed", "A rank of its group is dead or stalled. It gets requests again when it answers a probe."],
  slow: ["warn", "Slow", "Its responses take much longer than those of other workers. It gets fewer requests."],
  breaker_open: ["bad", "Breaker open", "Too many of its requests failed. It gets a trial request soon."],
  key_refused: ["bad", "Key rejected", "The engine requires another API key. Set engine_api_key_file."],
  overloaded: ["warn", "Overloaded", "The engine answered that it is busy. It gets requests again after a pause."],
  draining: ["warn", "Draining", "Finishes its requests and gets no new ones."],
  asleep: ["idle", "Asleep", "The engine is paused or asleep."],
  unchecked: ["idle", "Unchecked", "No health check has finished yet."],
};

/** A lent worker is ready too. */
export const stateOf = (row) => (row.lent && row.state === "ready" ? "lent" : row.state);

/** Why the index doesn't know a worker's caches exactly. */
export const SYNC = {
  exact: ["good", "Exact", "The index knows every cached block."],
  gap: ["warn", "Gap", "Events were lost. The agent learns the cache again from the tokens that the engine reuses."],
  replaying: ["warn", "Replaying", "The engine is sending events again, or the agent is connecting to its event socket."],
  disconnected: ["idle", "Disconnected", "The engine is failing, and sends no events."],
  hybrid: ["warn", "Hybrid", "The engine's events don't cover its whole cache."],
  mispredicted: ["warn", "Mispredicted", "The cached tokens that the engine reports keep contradicting the index."],
  silent: ["warn", "Silent", "The engine has sent no events although it computes prompts."],
  no_events: ["idle", "No events", "The engine publishes no KV events. Its cache is estimated from past requests."],
  mismatch: ["bad", "Mismatch", "The engine's blocks don't fit to the prompts: block size or hashing differ."],
  lease_lapsed: ["bad", "Agent silent", "The agent on the engine's host doesn't respond."],
  bounded: ["warn", "Bounded", "The cache is larger than the index accepts."],
  outdated: ["warn", "Outdated", "This router has lost the index, so it doesn't learn what the engine caches or evicts."],
};

/** The index has one state for a replay and for a lost event socket. */
export const syncOf = ({ state, sync_state }) => (state === "failing" && sync_state === "replaying" ? "disconnected" : sync_state);

/** What has become of a request's latency targets. */
export const OUTCOMES = {
  in_time: ["good", "Met SLOs", "The request met all its SLOs."],
  late_first_token: ["warn", "Missed TTFT", "Its first token came too late, or its client gave up when the token was already late."],
  slow_response: ["warn", "Missed TPOT", "Its mean time per output token was too long."],
  unserved: ["bad", "Unserved", "The request was rejected or failed, or its client gave up after the SLO."],
  running: ["idle", "Running", "Its response hasn't ended yet."],
  unjudged: ["idle", "Not judged", "The request was invalid, its client left early, or it wasn't streamed and has only one SLO."],
};

/** These take the field `targets` of a decision. */
export const outcomeOf = ({ outcome, ended }) => outcome ?? (ended ? "unjudged" : "running");
export const classOf = (targets) => (targets.class_name ? `${targets.class_name} (${targets.class})` : String(targets.class));

/** How a request has ended. Only the router's own errors and broken responses have a code. */
export const statusOf = ({ status, code }) => (code ? `${status} ${code.replaceAll("_", " ")}` : String(status));

export const look = (table, key) => table[key] ?? ["idle", key, ""];
