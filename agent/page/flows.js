// Who talks to whom.

/** @import { End, Flow, Flows } from "./types.d.ts" */
import { h, link, remark, table } from "./dom.js";
import { shortName } from "./names.js";
import { amount, counted, duration, mark, size } from "./words.js";

/** @param {End} end */
function endCell({ name, address }) {
  const label = name?.startsWith("node ") ? `node ${shortName(name.slice("node ".length))}` : name;
  return [label ?? address ?? "others", name && h("small", {}, address)];
}

/**
 * @param {Flow} flow
 * @param {0 | 1} way
 */
function traffic(flow, way) {
  const rate = h("span", { class: "number" }, `${size(flow.bytes_per_second[way])}/s`);
  return !flow.refused && [rate, h("small", { class: "number" }, size(flow.bytes[way]))];
}

/** @param {Flow} flow */
function outcome({ refused, answered, open, unanswered, connections }) {
  if (refused) {
    const { direction, rule, packets, ago_s } = refused;
    const when = `${direction}, ${counted(packets, "packet")}, ${duration(ago_s)} ago`;
    return [mark("failing", "refused"), `: ${rule}`, h("small", {}, when)];
  }
  if (!answered) return mark("degraded", "no answer");
  if (unanswered) {
    const share = `${amount(unanswered)} of ${counted(connections, "connection")}`;
    return [mark("degraded", "no answer"), h("small", {}, share)];
  }
  return open ? `${amount(open)} open` : "closed";
}

/** @param {Flows} flows */
export function flowTable({ flows, truncated, notes }) {
  const rows = flows.map((flow) => [
    endCell(flow.from),
    endCell(flow.to),
    flow.to.port ? `${flow.to.port}/${flow.protocol}` : flow.protocol,
    flow.service && endCell(flow.service),
    outcome(flow),
    traffic(flow, 0),
    traffic(flow, 1),
    link("node", flow.node),
  ]);
  const heads = ["From", "To", "Port", "Service", "Connections", "Sent", "Received", "Counted on"];
  return [
    rows.length ? table("Flows", heads, rows) : remark("No flows."),
    truncated && remark("There are more. Search for a pod or a namespace to find them."),
    notes.map((note) => remark(note)),
  ];
}
