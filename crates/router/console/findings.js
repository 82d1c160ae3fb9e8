// The router's findings with their remedies, each in the colour of its severity.

import { html } from "./html.js";

const SHOWN_MAX = 3;
const LABELS = { error: "Error", warning: "Warning", note: "Note" };

// Behind a load balancer, the page's own address doesn't say which router to correct.
const place = (found) => found.worker || (found.pool ? `Pool ${found.pool}` : `Router ${found.router}`);

export const Finding = ({ found }) => html`<p class="alert ${found.severity}" role="status">
  <b>${LABELS[found.severity]}</b>${place(found)}: ${found.problem} [${found.check}]
  <span class="remedy"><b>Remedy</b>${found.change}</span>
</p>`;

/** The router sends the worst findings first, so the first hidden one gives the colour of the rest. */
export function Findings({ findings }) {
  const lines = findings.map((found) => html`<${Finding} found=${found} />`);
  const hidden = lines.slice(SHOWN_MAX);
  return html`
    ${lines.slice(0, SHOWN_MAX)}
    ${hidden.length > 0 && html`<details key="more" class="more-findings">
      <summary class="alert ${findings[SHOWN_MAX].severity}">${hidden.length} more</summary>
      <div role="region" aria-label="More findings" tabindex="0">${hidden}</div>
    </details>`}
  `;
}
