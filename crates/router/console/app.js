// The console: reads the router's routes every few seconds, and shows one of the views.
import { Component, Fragment, html, render } from "./html.js";
import { Denied, HOUR_MS, dropToken, get, getSamples, hasToken } from "./api.js";
import { eventColumns, memberColumns, modelColumns, prefixColumns, roleColumns } from "./columns.js";
import { Decisions, addressOf, readDecisions } from "./decisions.js";
import { Findings } from "./findings.js";
import { LostIndex, withOutdatedCaches } from "./lost_index.js";
import { Queue } from "./queue.js";
import { Savings } from "./savings.js";
import { SignIn } from "./sign_in.js";
import { Summary } from "./summary.js";
import { Table } from "./table.js";
import { Traffic } from "./traffic.js";
import { Workers } from "./workers.js";
import { count, duration, time } from "./format.js";

const POLL_MS = 2_000;
const VIEWS = [
  ["workers", "Workers"],
  ["decisions", "Decisions"],
  ["prefixes", "Prefixes"],
  ["index", "Index"],
  ["events", "Events"],
  ["savings", "Savings"],
  ["queue", "Queue"],
  ["traffic", "Traffic"],
];
const RANGES = [
  [5, "5 min"],
  [15, "15 min"],
  [60, "1 hour"],
];
const THEMES = [
  ["", "System"],
  ["light", "Light"],
  ["dark", "Dark"],
];

const PREFERS_DARK = matchMedia("(prefers-color-scheme: dark)");

const choose = (name, value, choices, change) => html`<label class="setting">
  <span>${name}</span>
  <select aria-label=${name} value=${value} onChange=${(event) => change(event.target.value)}>
    ${choices.map(([value, label]) => html`<option value=${value}>${label}</option>`)}
  </select>
</label>`;

/** Where the router has its tenants, pools and queue from. */
function sourceOf({ follow, version }) {
  if (follow === "file") return "follows its own file";
  return version ? `has configuration version ${version}` : "has no configuration yet";
}

const SLOS_SHOWN_MAX = 6;
const shortList = (texts) => html`<span title=${texts.join("\n")}>
  ${texts.slice(0, SLOS_SHOWN_MAX).join("; ")}${texts.length > SLOS_SHOWN_MAX && `; and ${count(texts.length - SLOS_SHOWN_MAX)} more`}
</span>`;

/** Gives the focus to the way back from a decision, else to the view's table, else to the view's link. */
function focusView() {
  const target = document.querySelector(".page .back, .page table") ?? document.querySelector("nav [aria-current]");
  target?.focus({ preventScroll: true });
}

/** An element that is removed leaves the focus with the body, where no key of a table works. */
function keepFocus() {
  if (document.activeElement === document.body) focusView();
}

/** An id that was pasted into the address isn't encoded, and may have a percent sign. */
function decoded(text) {
  try {
    return decodeURIComponent(text);
  } catch {
    return text;
  }
}

class App extends Component {
  constructor() {
    super();
    this.state = {
      view: "workers",
      samples: [],
      readAt: {},
      stepMs: 5_000,
      range: 15,
      search: "",
      text: "",
      pool: "",
      only: "",
      theme: localStorage.getItem("cairn-theme") ?? "",
    };
    this.press = this.press.bind(this);
  }

  componentDidMount() {
    this.applyTheme(this.state.theme);
    PREFERS_DARK.addEventListener("change", () => this.forceUpdate());
    addEventListener("hashchange", () => this.navigate(keepFocus));
    addEventListener("keydown", this.press);
    document.addEventListener("visibilitychange", () => !document.hidden && this.poll());
    this.navigate();
  }

  /** `#decisions/ID` is a search. `#decisions/ID/TIME` names a decision, because clients may use an id several times. */
  navigate(then) {
    const [view, encoded = "", at] = location.hash.slice(1).split("/");
    const known = VIEWS.some(([name]) => name === view) ? view : "workers";
    const id = known === "decisions" ? decoded(encoded) : "";
    const opened = id && at ? { id, at: Number(at) } : null;
    // An opened decision leads back to the search that found it.
    const search = opened ? this.state.search : id;
    const found = search === this.state.search ? this.state.found : undefined;
    const readAt = { ...this.state.readAt, request: undefined };
    this.setState({ view: known, opened, search, found, readAt, decision: undefined, worker: null }, () => {
      then?.();
      this.poll();
    });
  }

  applyTheme(theme) {
    document.documentElement.dataset.theme = theme;
    localStorage.setItem("cairn-theme", theme);
    this.setState({ theme });
  }

  /** Changes whenever the page's colours do. Charts are then drawn again. */
  colours() {
    return this.state.theme || (PREFERS_DARK.matches ? "dark" : "light");
  }

  press(event) {
    const typing = event.target.matches?.("input, select, textarea");
    if (event.ctrlKey || event.metaKey || event.altKey) return;
    if (event.key === "Escape") {
      // The first worker has the id 0.
      if (this.state.worker != null) this.closeWorker();
      else if (this.state.opened) location.hash = addressOf(this.state.search);
      else if (typing) focusView();
    } else if (!typing && event.key === "/") {
      document.getElementById("filter")?.focus();
      event.preventDefault();
    } else if (!typing && event.key >= "1" && event.key <= String(VIEWS.length)) {
      location.hash = VIEWS[event.key - 1][0];
    }
  }

  /** Reads what the current view needs, and again after a pause. */
  async poll() {
    clearTimeout(this.timer);
    if (document.hidden) return;
    const turn = (this.turn = (this.turn ?? 0) + 1);
    try {
      const next = await this.read();
      if (turn !== this.turn) return;
      this.setState({ ...next, denied: false, problem: null, readAt: { ...this.state.readAt, [this.shown()]: next.fleet.at_ms } });
      this.readMembers();
    } catch (error) {
      if (turn !== this.turn) return;
      if (error instanceof Denied) {
        const wrong = hasToken();
        dropToken();
        this.setState({ denied: true, wrong });
        return;
      }
      this.setState({ problem: error.message });
    }
    this.timer = setTimeout(() => this.poll(), POLL_MS);
  }

  /** Names what the view has read. Each keeps its data while the router doesn't respond. */
  shown() {
    const { view, opened, search } = this.state;
    return view === "decisions" && (opened || search) ? "request" : view;
  }

  /** A dead index node delays this response, so the page doesn't wait for it. */
  async readMembers() {
    if (this.readsMembers) return;
    this.readsMembers = true;
    // The next poll reports a router that doesn't respond.
    const page = await get("members").catch(() => null);
    this.readsMembers = false;
    if (page) this.setState({ members: page.members, membersError: page.error, nodeFindings: page.findings });
  }

  /** Says how old the figures are while the router doesn't respond. */
  outdated({ problem, fleet, view, readAt }) {
    const own = view === "workers" || view === "index" ? fleet.at_ms : readAt[this.shown()];
    const ofView = own === undefined ? " This view has no data." : ` This view has its data of ${time(own)}.`;
    return `The router doesn't respond (${problem}). ${own === fleet.at_ms ? `The page shows its data of ${time(own)}.` : `The summary is of ${time(fleet.at_ms)}.${ofView}`}`;
  }

  async read() {
    const { view, samples, queue } = this.state;
    const reads = [get("fleet").then((fleet) => ({ fleet: withOutdatedCaches(fleet) }))];
    reads.push(getSamples("history", samples).then((page) => ({ samples: page.samples, stepMs: page.step_ms })));
    if (view === "decisions") {
      reads.push(readDecisions(this.state));
    } else if (view === "prefixes") {
      reads.push(get("prefixes?limit=200"));
    } else if (view === "events") {
      reads.push(get("events").then(({ events, history = [] }) => ({ events: [...events, ...history].sort((a, b) => b.at_ms - a.at_ms) })));
    } else if (view === "queue") {
      reads.push(getSamples("queue", queue?.samples ?? []).then((page) => ({ queue: page })));
    } else if (view === "savings") {
      reads.push(get("savings").then((savings) => ({ savings })));
      reads.push(get(`savings?since_s=${HOUR_MS / 1_000}`).then((recentSavings) => ({ recentSavings })));
    } else if (view === "traffic") {
      reads.push(get("traffic").then((traffic) => ({ traffic })));
    }
    return Object.assign({}, ...(await Promise.all(reads)));
  }

  closeWorker() {
    this.setState({ worker: null }, focusView);
  }

  render(_, state) {
    if (state.denied) return html`<${SignIn} wrong=${state.wrong} done=${() => this.setState({ denied: false }, () => this.poll())} />`;
    const { fleet, view } = state;
    if (!fleet) return html`<main class="empty">${state.problem ? `The router can't be read: ${state.problem}` : "Loading…"}</main>`;
    const roles = fleet.pools.flatMap(({ pool, roles = [] }) => roles.map((role) => ({ pool, ...role })));
    return html`<${Fragment}>
      <header>
        <h1><img src="console/icon.svg" alt="" width="20" height="20" />Cairn</h1>
        <span class="router" title=${`Release ${fleet.version}`}>${fleet.router}</span>
        <nav aria-label="Views">
          ${VIEWS.map(([name, label], at) => html`<a href=${`#${name}`} aria-current=${name === view ? "page" : undefined} title=${`Key ${at + 1}`}>${label}</a>`)}
        </nav>
        ${choose("Charts", state.range, RANGES, (range) => this.setState({ range: Number(range) }))}
        ${choose("Theme", state.theme, THEMES, (theme) => this.applyTheme(theme))}
        ${hasToken() && html`<button type="button" onClick=${() => (dropToken(), this.setState({ denied: true, wrong: false, fleet: null }))}>Sign out</button>`}
      </header>
      ${state.problem && html`<p class="alert" role="alert">${this.outdated(state)}</p>`}
      ${fleet.draining && !state.problem && html`<p class="alert warning" role="status"><b>Stopping</b>This router finishes its requests, and rejects new ones. Then it exits.</p>`}
      <${LostIndex} fleet=${fleet} />
      <${Findings} findings=${[...(state.nodeFindings ?? []), ...(fleet.findings ?? [])]} />
      <main>
        <p class="hint scope">
          <b>Requests, latencies, savings and the queue are only those of this router${fleet.other_routers > 0 && `, 1 of ${count(fleet.other_routers + 1)}`}.</b>
          ${" "}Workers and caches are the whole fleet's. <code>cairn report</code> adds up all routers.
          ${fleet.configuration && ` This router ${sourceOf(fleet.configuration)}.`}
          ${fleet.slos?.length > 0 && html`${" "}<b>SLOs:</b> <span class="slos">${shortList(fleet.slos)}</span>.`}
        </p>
        ${view === "workers" && (fleet.models?.length > 1 || roles.length > 0) && html`<section class="models" aria-label="Models">
          ${fleet.models?.length > 1 && html`<${Table} label="Models" columns=${modelColumns} rows=${fleet.models} id=${(row) => row.pool} sort="pool" />`}
          ${roles.length > 0 && html`<${Table} label="Roles" columns=${roleColumns} rows=${roles} id=${(row) => `${row.pool} ${row.role}`} sort="pool" />`}
        </section>`}
        ${!state.opened && html`<${Summary} ...${state} colours=${this.colours()} />`}
        ${this.view(state)}
      </main>
    <//>`;
  }

  view(state) {
    const { fleet, view } = state;
    const set = (change) => this.setState(change);
    if (view === "decisions") {
      return html`<${Decisions} ...${state} set=${set} again=${() => this.setState({ found: undefined }, () => this.poll())} />`;
    }
    if (view === "prefixes") {
      return html`<section class="page">
        <div class="bar-of-tools">
          <h2>Most reused prefixes</h2>
          <p class="hint">Prompt beginnings that several of this router's requests share. Longer ones contain shorter ones.</p>
        </div>
        <${Table} label="Most reused prefixes" columns=${prefixColumns} rows=${state.prefixes ?? []} id=${(row) => `${row.key}-${row.tokens}`} sort="-saved_tokens" empty=${state.prefixes ? "No prefix was reused yet." : "Loading…"} />
      </section>`;
    }
    if (view === "index") {
      const { view: copy } = fleet;
      const current = { current: "up to date", last: "outdated: no index node responds", absent: "empty: no index node has responded" };
      return html`<section class="page">
        <div class="bar-of-tools">
          <h2>Index</h2>
          <p class="hint">
            This router's copy is ${current[copy.state]}${copy.node && `, from ${copy.node}`}, at entry ${count(copy.applied_index)}, ${duration(copy.age_ms)} old.
          </p>
        </div>
        <${Table} label="Index nodes" columns=${memberColumns} rows=${state.members ?? []} id=${(row) => row.id} empty=${state.membersError ?? "Loading…"} />
      </section>`;
    }
    if (view === "events") {
      return html`<section class="page">
        <div class="bar-of-tools">
          <h2>Events</h2>
          <p class="hint">Changes of workers and SLOs since this router started, and the index's history of operators' changes and findings.</p>
        </div>
        <${Table} label="Events" columns=${eventColumns} rows=${state.events ?? []} id=${(row) => `${row.at_ms}-${row.kind}-${row.pool}-${row.detail}`} empty=${state.events ? "Nothing has changed since this router started." : "Loading…"} />
      </section>`;
    }
    if (view === "savings") return html`<${Savings} savings=${state.savings} recent=${state.recentSavings} />`;
    if (view === "traffic") return html`<${Traffic} traffic=${state.traffic} />`;
    if (view === "queue") return html`<${Queue} queue=${state.queue} range=${state.range} colours=${this.colours()} />`;
    return html`<${Workers} ...${state} set=${set} close=${() => this.closeWorker()} />`;
  }
}

render(html`<${App} />`, document.body);
