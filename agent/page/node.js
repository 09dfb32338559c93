// One node: its conditions, pods with their policies, flows and paths.

/** @import { Answer, Flows, NetworkNode, NodeReport, PolicyDirection } from "./types.d.ts" */
import { findingCard } from "./conditions.js";
import { answered, h, leftOut, link, remark, table } from "./dom.js";
import { flowTable } from "./flows.js";
import { pathTable } from "./paths.js";
import { counted, duration, mark, nodeMark } from "./words.js";

const MOST_PODS = 250;

/** @param {PolicyDirection | null} direction */
function policyCell(direction) {
  if (!direction) return "not enforced";
  const { isolated, restricted, policies, refused } = direction;
  return [
    isolated ? "isolated" : restricted ? "restricted" : "open",
    refused > 0 && [", ", mark("failing", `${counted(refused, "packet")} refused`)],
    policies.map((policy) => h("small", {}, policy)),
  ];
}

/**
 * @param {NodeReport["pods"]} all
 * @param {string} search
 */
function podTable(all, search) {
  const pods = all.filter((pod) => pod.name.includes(search) || pod.addresses.includes(search));
  pods.sort((a, b) => a.name.localeCompare(b.name));
  const rows = pods.slice(0, MOST_PODS).map((pod) => [
    link("flows", pod.name),
    pod.addresses.join(", "),
    policyCell(pod.ingress),
    policyCell(pod.egress),
  ]);
  if (!rows.length) return remark("No pods.");
  const heads = ["Pod", "Addresses", "Ingress", "Egress"];
  return [table("Pods", heads, rows), leftOut(MOST_PODS, pods.length)];
}

/**
 * @param {NetworkNode} node
 * @param {Answer<NodeReport>} report
 * @param {Answer<Flows>} flows
 * @param {string} search
 */
export function nodeView(node, report, flows, search) {
  const { summary, underlay = [], paths = node.paths ?? [] } = report.value ?? {};
  const facts = [
    ...underlay,
    summary ? `weft ${summary.version}, up for ${duration(summary.uptime_s)}` : "",
    `${counted(node.leases, "address", "addresses")} in use, of ${
      node.blocks.join(", ") || "no block"
    }`,
  ];
  const conditions = summary?.conditions.map((condition) =>
    findingCard({ ...condition, count: 1, examples: [[node.name, condition]] })
  );
  return [
    h("h2", {}, `Node ${node.name} `, nodeMark(node)),
    remark(facts.filter(Boolean).join(" · ")),
    h("section", {}, conditions ?? node.reasons?.map((it) => h("p", {}, link("conditions", it)))),
    h("section", {}, h("h2", {}, "Pods"), answered(report, ({ pods }) => podTable(pods, search))),
    h("section", {}, h("h2", {}, "Flows"), answered(flows, flowTable)),
    h("h2", {}, "Paths"),
    paths.length ? pathTable(paths.map((path) => [node.name, path])) : remark("None are known."),
  ];
}
