// Nodes and paths as lists, and as a matrix.

/** @import { Network, NetworkNode, Path } from "./types.d.ts" */
import { h, leftOut, link, remark, scrolling, table } from "./dom.js";
import { shortName } from "./names.js";
import { amount, mark, nodeMark, roundTrip, stateOf } from "./words.js";

const MOST_LISTED = 50;
const MATRIX_SIZE = 32;
/** Up to so many nodes, a cell has room for numbers. */
const ROOMY = 12;
/** Pixels that a column with numbers needs. The row headers count as two columns. */
const MIN_COLUMN_WIDTH = 88;

/** @param {Path} path */
function pathMark(path) {
  return mark(
    path.state,
    path.via && `${path.state === "detour" ? "" : "failing "}via ${shortName(path.via)}`,
  );
}

/** @param {Path} path */
function loss(path) {
  return path.loss_percent === undefined ? "" : `${path.loss_percent} % lost`;
}

/** @param {Path} path */
function encryption(path) {
  return path.encrypted === undefined ? "" : path.encrypted ? "encrypted" : "not encrypted";
}

/** @param {[string, Path][]} paths each with the node where it begins */
export function pathTable(paths) {
  const rows = paths.map(([from, path]) => [
    link("node", from),
    link("node", path.to),
    pathMark(path),
    roundTrip(path.rtt_us),
    loss(path),
    encryption(path) || "off",
  ]);
  return table("Paths", ["From", "To", "State", "Round trip", "Loss", "Encryption"], rows);
}

/**
 * What the map shows, in words.
 * @param {NetworkNode[]} nodes
 */
export function listsView(nodes) {
  const faults = ["failing", "lossy", "detour"].flatMap((state) =>
    nodes.flatMap(({ name, paths = [] }) =>
      paths.filter((path) => path.state === state)
        .map((path) => /** @type {[string, Path]} */ ([name, path]))
    )
  );
  const rows = nodes.slice(0, MOST_LISTED).map((node) => [
    link("node", node.name),
    nodeMark(node),
    node.reasons?.join(", "),
    amount(node.leases),
  ]);
  return [
    h(
      "section",
      {},
      faults.length > 0 && [
        h("h2", {}, "Paths with a fault"),
        pathTable(faults.slice(0, MOST_LISTED)),
        leftOut(MOST_LISTED, faults.length),
      ],
    ),
    h("h2", {}, "Nodes"),
    table("Nodes", ["Node", "State", "Conditions", "Addresses in use"], rows),
    leftOut(MOST_LISTED, nodes.length),
  ];
}

/**
 * The nodes of a matrix: both ends of paths with a fault, then the worst others.
 * @param {Network} network
 * @param {NetworkNode[]} nodes
 */
function mostTelling(network, nodes) {
  const named = new Map(network.nodes.map((node) => [node.name, node]));
  const ends = nodes.flatMap(({ name, paths = [] }) => paths.flatMap((path) => [name, path.to]));
  const names = [...new Set([...ends, ...nodes.map((node) => node.name)])].slice(0, MATRIX_SIZE);
  return names.flatMap((name) => named.get(name) ?? []);
}

/**
 * @param {Network} network
 * @param {NetworkNode[]} nodes those that the search has found
 */
export function matrixView(network, nodes) {
  const shown = network.complete ? [...nodes] : mostTelling(network, nodes);
  shown.sort((a, b) => a.name.localeCompare(b.name, "en", { numeric: true }));
  const fits = (shown.length + 2) * MIN_COLUMN_WIDTH <= document.body.clientWidth;
  const roomy = shown.length <= ROOMY && fits;
  /**
   * @param {NetworkNode} from
   * @param {NetworkNode} to
   */
  const cell = (from, to) => {
    if (from === to) return h("td", {});
    const path = from.paths?.find((path) => path.to === to.name);
    if (!path) {
      const known = !network.complete && from.health && !from.silent && !to.silent;
      return h("td", { class: "faint" }, known ? "·" : "?");
    }
    const facts = [roundTrip(path.rtt_us), loss(path), encryption(path)].filter(Boolean).join(", ");
    if (roomy) return h("td", {}, pathMark(path), h("small", {}, facts));
    const title = `${from.name} to ${to.name}: ${pathMark(path).textContent} ${facts}`;
    return h("td", { title, "aria-label": title }, mark(path.state, ""));
  };
  const head = shown.map((node) =>
    h("th", { scope: "col", title: node.name }, shortName(node.name))
  );
  const rows = shown.map((from) => {
    const state = fits
      ? nodeMark(from)
      : h("span", { title: stateOf(from), "aria-label": stateOf(from) }, mark(stateOf(from), ""));
    const name = h("th", { scope: "row" }, link("node", from.name), " ", state);
    return h("tr", {}, name, shown.map((to) => cell(from, to)));
  });
  const matrix = h(
    "table",
    { class: roomy ? "matrix" : "matrix dense" },
    h("thead", {}, h("tr", {}, h("td", { class: "faint" }, "from \\ to"), head)),
    h("tbody", {}, rows),
  );
  return [
    h("h2", {}, "Paths"),
    scrolling("Matrix", matrix),
    remark(
      "● OK, ↷ detour, ▲ lossy, ✕ failing, ○ not probed yet, ? not known",
      !network.complete && ", · no fault reported. A node's own page has its round trips",
      ". A probe goes there and back, so a fault in one direction shows in both.",
    ),
    leftOut(shown.length, nodes.length),
  ];
}
