// What the console says while the router has lost the index.
import { html } from "./html.js";
import { time } from "./format.js";

// The limit of `cairn doctor`. An election takes less time. A router that has no index configured reports the age 0.
const VIEW_AGE_MS_MAX = 10_000;

export const hasLostIndex = (fleet) => fleet.view.age_ms > VIEW_AGE_MS_MAX;

/** The router's copy of the index still calls caches exact when it is outdated. */
export function withOutdatedCaches(fleet) {
  if (!hasLostIndex(fleet)) return fleet;
  return { ...fleet, workers: fleet.workers.map((row) => (row.sync_state === "no_events" ? row : { ...row, sync_state: "outdated" })) };
}

export function LostIndex({ fleet }) {
  if (!hasLostIndex(fleet)) return null;
  // An alert is read aloud whenever it changes, so it names a minute instead of an age.
  const since = time(fleet.at_ms - fleet.view.age_ms).slice(0, -3);
  const problem =
    fleet.view.state === "absent"
      ? `This router hasn't reached the index since its start at ${since}. It learns of no workers or caches from there.`
      : `This router lost the index at ${since}, and decides by its last view. The list of workers, their caches and other routers' load are outdated.`;
  return html`<p class="alert" role="alert">
    <b>Index</b>${problem}
    <span class="remedy"><b>Remedy</b>start the index nodes that are down; a majority must run. If they run, check that the router reaches those in its <code>index</code></span>
  </p>`;
}
