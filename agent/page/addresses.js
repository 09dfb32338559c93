// Who owns which part of the pod network, and how full it is.

/** @import { Network, NetworkNode } from "./types.d.ts" */
import { h, leftOut, link, table } from "./dom.js";
import { amount, mark } from "./words.js";

const MOST_OWNERS = 100;

/**
 * @param {number} used
 * @param {number} all
 */
function fullness(used, all) {
  const text = `${amount(used)} of ${amount(all)}`;
  const meter = h("meter", { value: `${used}`, max: `${all || 1}`, "aria-hidden": "true" });
  return h("span", { class: "number" }, meter, text);
}

/**
 * @param {Network} network
 * @param {NetworkNode[]} nodes
 */
export function addressesView({ addresses }, nodes) {
  const { ranges, usable, leases, unowned, quarantined } = addresses;
  /** @param {NetworkNode} node */
  const share = (node) => node.leases / (node.addresses || 1);
  const fullest = [...nodes].sort((a, b) => share(b) - share(a)).slice(0, MOST_OWNERS);
  const rows = fullest.map((node) => [
    link("node", node.name),
    fullness(node.leases, node.addresses),
    node.blocks.join(", "),
  ]);
  const full = usable > 0 && leases + quarantined >= usable;
  return [
    h("h2", {}, `Pod network ${ranges.join(", ")}`),
    h("p", {}, fullness(leases, usable), " addresses in use ", full && mark("broken", "full")),
    h(
      "p",
      {},
      `${amount(unowned)} belong to no node yet, ${amount(quarantined)} are in quarantine.`,
    ),
    h("h2", {}, "Owners, the fullest first"),
    table("Owners", ["Node", "In use", "Blocks"], rows),
    leftOut(MOST_OWNERS, nodes.length),
  ];
}
