// The router's worst findings, each in the colour of its severity.

import { html } from "./html.js";

const SHOWN_MAX = 3;
const LABELS = { error: "Error", warning: "Warning", note: "Note" };

/** The router sends the worst findings first, so the first hidden one gives the colour of the rest. */
export function Findings({ findings }) {
  const hidden = findings.slice(SHOWN_MAX);
  const place = (found) => found.worker || (found.pool && `Pool ${found.pool}`) || "Router";
  return html`
    ${findings.slice(0, SHOWN_MAX).map(
      (found) => html`<p class="alert ${found.severity}" role="status" title=${`Remedy: ${found.change}`}>
        <b>${LABELS[found.severity]}</b>${place(found)}: ${found.problem}
      </p>`,
    )}
    ${hidden.length > 0 && html`<p class="alert ${hidden[0].severity}" role="status">cairn doctor lists ${hidden.length} more.</p>`}
  `;
}
