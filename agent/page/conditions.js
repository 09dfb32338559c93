// Conditions, with what to do and what they mean.

/** @import { Condition, Finding } from "./types.d.ts" */
import { h, link, remark } from "./dom.js";
import { amount, duration, mark } from "./words.js";

/** What `agent explain` says, by reason, of those that a reader has opened. */
export const explanations = new Map(/** @type {[string, string][]} */ ([]));

/** Commands are between backticks. @param {string} text */
function withCode(text) {
  return text.split("`").map((part, index) => index % 2 ? h("code", {}, part) : part);
}

/** @param {[string, Condition]} example */
function said([node, { message, since_s }]) {
  const since = typeof since_s === "number" && ` (for ${duration(since_s)})`;
  return h("p", {}, link("node", node), ": ", withCode(message), since);
}

/** @param {Finding} finding */
export function findingCard({ health, reason, count, examples }) {
  const hints = new Set(examples.map(([, condition]) => condition.hint).filter(Boolean));
  const more = count - examples.length;
  return h(
    "article",
    {},
    h("h3", {}, mark(health, health === "ok" ? "note" : health), ` ${reason}`),
    h("div", {}, examples.map(said), more > 0 && remark(`and ${amount(more)} more`)),
    h("div", {}, [...hints].map((hint) => h("p", {}, h("b", {}, "To do: "), withCode(hint)))),
    h(
      "details",
      { "data-reason": reason },
      h("summary", {}, "What it means"),
      h("pre", {}, explanations.get(reason) ?? "Asking…"),
    ),
  );
}

/** @param {Finding[]} findings */
export function conditionsView(findings) {
  return [
    h("h2", {}, "Conditions, the worst first"),
    findings.length ? findings.map(findingCard) : remark("None."),
  ];
}
