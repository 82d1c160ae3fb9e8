// The view of the decisions: the latest ones, the search by an id, and one that is opened.
import { Component, html } from "./html.js";
import { get } from "./api.js";
import { decisionColumns } from "./columns.js";
import { Decision } from "./decision.js";
import { Table } from "./table.js";
import { count } from "./format.js";

const ROWS_MAX = 200;
// Clients may use one id for all decisions that the router keeps.
const KEPT_MAX = 1_024;
// The router computes the times of a request without a decision anew for each response, so they vary a little.
const SAME_TIME_MS = 50;

/** The address of the latest decisions, or of those with an id. */
export const addressOf = (id) => (id ? `#decisions/${encodeURIComponent(id)}` : "#decisions");

/** The requests of a page of `/cairn/decisions`, newest first. One that had SLOs and failed without a worker is in two of its lists. */
function requestsOf({ decisions, unsent = [], undecided = [] }) {
  const ended = undecided.map((one) => ({ ...one, ...one.request, at_ms: Math.round(one.request.arrived_ms + one.request.e2e_ms) }));
  const isUnsent = (one) => unsent.some((other) => other.request_id === one.request_id && Math.abs(other.at_ms - one.at_ms) <= SAME_TIME_MS);
  return [...decisions, ...unsent, ...ended.filter((one) => !isUnsent(one))].sort((a, b) => b.at_ms - a.at_ms);
}

function nearest(requests, at) {
  const distance = (one) => Math.abs(one.at_ms - at);
  return requests.filter((one) => distance(one) <= (one.candidates ? 0 : SAME_TIME_MS)).sort((a, b) => distance(a) - distance(b))[0];
}

const isRunning = ({ request, targets }) => request?.status === null || targets?.ended === false;
const withId = async (id, query) => requestsOf(await get(`decisions?${query}&id=${encodeURIComponent(id)}`));
const otherRouters = async () => ({ routers: (await get("routers")).routers ?? [] });

/** Reads what the view needs, as a change of the page's state. */
export async function readDecisions({ opened, decision, search, found, paused, decisions }) {
  if (opened) {
    if (decision && !isRunning(decision)) return {};
    const latest = nearest(await withId(opened.id, `limit=${KEPT_MAX}`), opened.at) ?? decision;
    return latest ? { decision: latest } : { decision: null, ...(await otherRouters()) };
  }
  if (search) {
    // What was found stays, even if the router forgets it.
    if (found?.length && !found.some(isRunning)) return {};
    const requests = await withId(search, `summary=true&limit=${ROWS_MAX}`);
    if (requests.length) return { found: requests };
    return found?.length ? {} : { found: [], ...(await otherRouters()) };
  }
  if (paused && decisions) return {};
  return { decisions: requestsOf(await get(`decisions?summary=true&limit=${ROWS_MAX}`)).slice(0, ROWS_MAX) };
}

const forShell = (word) => (/^\w[\w.:-]*$/.test(word) ? word : `'${word.replaceAll("'", "'\\''")}'`);

/** Says where else to look. Each router keeps only its own requests, and a page may read only its own router. */
function Missing({ id, routers = [] }) {
  const links = routers
    .filter(({ url }) => /^https?:\/\//.test(url))
    .map(({ name, url }) => html`${" "}<a href=${`${url}/cairn/console${addressOf(id)}`}>${name}</a>`);
  return html`
    <span>This router doesn't have the request. It keeps its latest ${count(KEPT_MAX)} decisions, and failed, late and slow requests for up to six hours.</span>
    <span>Another router may have served it. <code>cairn explain --request ${forShell(id)}</code> searches all routers.</span>
    ${links.length > 0 && html`<span>Search in the console of${links}</span>`}
  `;
}

/** `again()` repeats the present search. */
class Search extends Component {
  render({ search, again }, { text = search }) {
    const submit = (event) => {
      event.preventDefault();
      if (text.trim() === search) again();
      else location.hash = addressOf(text.trim());
    };
    const type = ({ target }) => {
      this.setState({ text: target.value });
      if (target.value === "") location.hash = addressOf("");
    };
    return html`<form role="search" onSubmit=${submit}>
      <input id="filter" type="search" placeholder="Request, session, response or trace id ( / )" aria-label="Find a request by its id" value=${text} onInput=${type} />
      <button type="submit">Find</button>
    </form>`;
  }

  componentDidUpdate(before) {
    if (before.search !== this.props.search) this.setState({ text: this.props.search });
  }
}

/** `set(change)` changes the page's state. */
export function Decisions({ opened, decision, search, found, paused, decisions, routers, set, again }) {
  if (opened) return html`<${Decision} decision=${decision} back=${addressOf(search)} missing=${html`<${Missing} id=${opened.id} routers=${routers} />`} />`;

  const rows = search ? found : decisions;
  const none = search ? html`<${Missing} id=${search} routers=${routers} />` : "No requests yet.";
  return html`<section class="page">
    <div class="bar-of-tools">
      <h2>Decisions</h2>
      <${Search} search=${search} again=${again} />
      ${search ? html`<a href="#decisions">Show the latest</a>` : html`
        <button type="button" aria-pressed=${paused ? "true" : "false"} onClick=${() => set({ paused: !paused })}>Pause</button>
        <p class="hint">The latest of this router. In pools of more than 128 workers, one a second is kept.</p>
      `}
    </div>
    <${Table}
      label="Decisions"
      columns=${decisionColumns(rows ?? [])}
      rows=${rows ?? []}
      id=${(row) => `${row.trace_id}-${row.at_ms}`}
      open=${(row) => (location.hash = `${addressOf(row.request_id)}/${row.at_ms}`)}
      empty=${rows ? none : "Loading…"}
    />
  </section>`;
}
