// Requests to the router's operator routes. The token stays in this tab's session storage and is sent as a header.
const TOKEN = "cairn-operator-token";
export const HOUR_MS = 3_600_000;

/** The router wants an operator token, or another one. */
export class Denied extends Error {}

export const hasToken = () => sessionStorage.getItem(TOKEN) !== null;
export const dropToken = () => sessionStorage.removeItem(TOKEN);

/** Keeps a token only if the router accepts it, so that no input can outlast a reload. */
export async function signIn(token) {
  // No header can have control characters.
  if (/[^\t -~\u0080-\uffff]/.test(token)) throw new Denied();
  await get("fleet", token);
  sessionStorage.setItem(TOKEN, token);
}

/** `fetch` sends each character of a header as one byte, and the router's file has UTF-8. */
const asBytes = (text) => Array.from(new TextEncoder().encode(text), (byte) => String.fromCharCode(byte)).join("");

/** Reads the JSON at a path below `/cairn/`. */
export async function get(path, token = sessionStorage.getItem(TOKEN)) {
  // `authorization` may belong to a proxy in front of the router.
  const headers = token === null ? {} : { "x-cairn-operator": asBytes(token) };
  const response = await fetch(path, { headers, cache: "no-store", signal: AbortSignal.timeout(10_000) });
  if (response.status === 401) throw new Denied();
  if (response.ok) return response.json();

  // A proxy's error isn't JSON.
  const body = await response.json().catch(() => null);
  throw new Error(body?.error?.message ?? `status ${response.status}`);
}

/**
 * Reads a page of the last hour's samples, of which those in `known` needn't be sent again. Only the process that has made them
 * still has the last one. After a restart, or if a load balancer chooses another router, all samples are read anew.
 */
export async function getSamples(path, known) {
  const last = known.at(-1);
  const page = await get(`${path}?after=${last ? last.at_ms - 1 : 0}`);
  if (!last) return page;
  if (page.samples[0]?.at_ms !== last.at_ms) return getSamples(path, []);

  // By the router's clock, since the browser's may differ.
  const oldest = page.samples.at(-1).at_ms - HOUR_MS;
  return { ...page, samples: [...known.slice(0, -1), ...page.samples].filter((sample) => sample.at_ms > oldest) };
}
