// Asks the agent, and shows the view that the address names: #map, #node/NAME, #flows/POD.

/** @import { Answer, Child, Flows, Network, NodeReport } from "./types.d.ts" */
import { addressesView } from "./addresses.js";
import { conditionsView, explanations } from "./conditions.js";
import { answered, byId, h, remark, show } from "./dom.js";
import { flowTable } from "./flows.js";
import { NetworkMap } from "./map.js";
import { setNodeNames, shortName } from "./names.js";
import { nodeView } from "./node.js";
import { listsView, matrixView } from "./paths.js";
import { counted, mark } from "./words.js";

/** Milliseconds. The agent gives up on a request sooner. */
const PATIENCE = 25_000;
const SECOND = 1000;

const searchField = /** @type {HTMLInputElement} */ (byId("search"));
const networkMap = new NetworkMap();
let paused = false;

/** @param {number} ms */
function sleep(ms) {
  return new Promise((resolve) => setTimeout(resolve, ms));
}

/**
 * @param {string} path
 * @param {AbortSignal} [signal]
 */
async function fetchText(path, signal) {
  const timeout = AbortSignal.timeout(PATIENCE);
  const options = { signal: signal ? AbortSignal.any([signal, timeout]) : timeout };
  const response = await fetch(path, options).catch(() => {
    throw new Error("the agent cannot be reached");
  });
  const text = await response.text();
  if (response.ok) return text;
  throw new Error(text.startsWith("{") ? JSON.parse(text).message : text);
}

/** @param {unknown} error */
function messageOf(error) {
  return error instanceof Error ? error.message : `${error}`;
}

/**
 * One document of the agent, kept up to date while somebody can see it.
 * @template T
 */
class Feed {
  /** @type {Answer<T>} */
  answer = {};
  /** The last document, also while there is an error. @type {T | undefined} */
  last;
  path = "";
  stop = new AbortController();

  /**
   * @param {() => number} pause milliseconds between an answer and the next request
   * @param {(last: T) => string} [suffix] what the next request adds to the path
   */
  constructor(pause, suffix = () => "") {
    this.pause = pause;
    this.suffix = suffix;
  }

  /** @param {string} path empty for none */
  follow(path) {
    if (path === this.path) return;
    this.stop.abort();
    Object.assign(this, { path, answer: {}, last: undefined, stop: new AbortController() });
    if (path) this.run(this.stop.signal);
  }

  /** @param {AbortSignal} signal */
  async run(signal) {
    while (!signal.aborted) {
      const wanted = () => !(this.last && (paused || document.hidden));
      if (!wanted()) {
        await sleep(SECOND / 4);
        continue;
      }
      /** @type {Answer<T>} */
      const answer = await fetchText(this.path + (this.last ? this.suffix(this.last) : ""), signal)
        .then((text) => ({ value: JSON.parse(text) }))
        .catch((error) => ({ error: messageOf(error) }));
      if (signal.aborted || !wanted()) continue;
      this.answer = answer;
      this.last = answer.value ?? this.last;
      render();
      await sleep(answer.error ? 2 * SECOND : this.pause());
    }
  }
}

/** The agent answers as soon as it has a new round. @type {Feed<Network>} */
const networkFeed = new Feed(() => 0, (last) => `?after=${last.round}`);
/** @type {Feed<NodeReport>} */
const nodeFeed = new Feed(() => SECOND);
/** Each node that is asked costs the agent something. @type {Feed<Flows>} */
const flowsFeed = new Feed(() => {
  const asked = route().view === "flows" ? networkFeed.last?.nodes.length ?? 1 : 1;
  return SECOND * Math.min(Math.ceil(asked / 8), 16);
});

function route() {
  const [view, argument = ""] = location.hash.slice(1).split("/");
  try {
    return { view: view || "map", argument: decodeURIComponent(argument) };
  } catch {
    return { view: "map", argument: "" };
  }
}

/** @param {Network} network */
function summarise(network) {
  const { nodes, health, findings, seen_from } = network;
  const silent = nodes.filter((node) => node.silent).length;
  const unasked = nodes.filter((node) => !node.health).length;
  const paths = nodes.flatMap((node) => node.paths ?? []);
  const failing = paths.filter((path) => path.state === "failing").length;
  const clear = paths.filter((path) => path.encrypted === false).length;
  const troubles = findings.filter((finding) => finding.health !== "ok").length;
  const parts = [
    counted(nodes.length, "node"),
    silent && `${silent} silent`,
    unasked && `${unasked} not asked yet`,
    failing && `${counted(failing, "path")} failing`,
    clear && `${counted(clear, "path")} not encrypted`,
    troubles && counted(troubles, "condition"),
    `seen from ${shortName(seen_from)}`,
  ];
  // Probes notice a failing path some seconds before its nodes make a condition of it.
  const state = failing && health === "ok" ? "degraded" : health;
  show(byId("summary"), "Cluster ", mark(state), ` · ${parts.filter(Boolean).join(" · ")}`);
  document.title = `weft: ${state}`;
}

/**
 * @param {Network} network
 * @returns {Child}
 */
function content(network) {
  const { view, argument } = route();
  const search = searchField.value.trim();
  /** @param {string} text */
  const matches = (text) => text.toLowerCase().includes(search.toLowerCase());
  const nodes = network.nodes.filter((node) => matches(node.name) || node.reasons?.some(matches));
  switch (view) {
    case "map":
      networkMap.set(network, nodes);
      return listsView(nodes);
    case "matrix":
      return matrixView(network, nodes);
    case "addresses":
      return addressesView(network, nodes);
    case "conditions": {
      const reasons = new Set(nodes.flatMap((node) => node.reasons ?? []));
      const byReason = network.findings.filter((finding) => matches(finding.reason));
      const byNode = network.findings.filter((finding) => reasons.has(finding.reason));
      return conditionsView(byReason.length ? byReason : byNode);
    }
    case "flows":
      return [h("h2", {}, "Who talks to whom"), answered(flowsFeed.answer, flowTable)];
    case "node": {
      const node = network.nodes.find((node) => node.name === argument);
      if (!node) return remark(`There is no node ${argument}.`);
      return nodeView(node, nodeFeed.answer, flowsFeed.answer, search);
    }
    default:
      return remark("There is no such view.");
  }
}

function render() {
  const { last: network, answer: { error } } = networkFeed;
  show(byId("trouble"), error && `No news: ${error}. Trying again.`);
  document.body.classList.toggle("stale", Boolean(error));
  if (!network) return;
  setNodeNames(network.nodes.map((node) => node.name));
  summarise(network);
  byId("map-view").hidden = route().view !== "map";
  show(byId("view"), content(network));
}

function followView() {
  const { view, argument } = route();
  const [name, pod] = [argument, searchField.value.trim()].map(encodeURIComponent);
  nodeFeed.follow(view === "node" ? `v1/node?name=${name}` : "");
  const scope = view === "node" ? `node=${name}` : view === "flows" && "all=true";
  flowsFeed.follow(scope ? `v1/flows?${scope}&pod=${pod}` : "");
  render();
}

function navigate() {
  const { view, argument } = route();
  for (const tab of document.querySelectorAll("nav a")) {
    if (tab.getAttribute("href") === `#${view}`) tab.setAttribute("aria-current", "page");
    else tab.removeAttribute("aria-current");
  }
  const ofPods = view === "node" || view === "flows";
  searchField.value = view === "node" ? "" : argument;
  searchField.placeholder = ofPods ? "Pod or namespace" : "Node or condition";
  searchField.ariaLabel = `Search: ${searchField.placeholder}`;
  // What had the focus is about to vanish.
  if (document.activeElement?.closest("main")) byId("view").focus({ preventScroll: true });
  scrollTo(0, 0);
  followView();
}

/** @param {Event} event */
async function explain({ target }) {
  const reason = target instanceof HTMLDetailsElement && target.open && target.dataset.reason;
  if (!reason) return;
  const text = await fetchText(`v1/explain?reason=${encodeURIComponent(reason)}`).catch(messageOf);
  explanations.set(reason, text.replace(`${reason}\n\n`, "").replaceAll(/^```.*\n?/gm, ""));
  render();
}

let typing = 0;
searchField.oninput = () => {
  clearTimeout(typing);
  typing = setTimeout(followView, SECOND / 4);
};
byId("pause").onclick = () => {
  paused = !paused;
  show(byId("pause"), paused ? "Resume" : "Pause");
};
document.addEventListener("toggle", explain, true);
addEventListener("hashchange", navigate);
addEventListener("resize", render);
networkFeed.follow("v1/network");
navigate();
