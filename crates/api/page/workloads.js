// The Workloads view: its filters, selection, zoom and policy download.

/** @import { Child, FetchResult, MapView } from "./types.d.ts" */
import { byId, h, mutedText, show } from "./dom.js";
import { formatDuration, pluralize } from "./words.js";
import { cardDetails, linkDetails, verdictBadge } from "./workload_details.js";
import { drawWorkloads, linkId } from "./workload_map.js";

const MAP_FILTERS = ["namespace", "label", "port", "verdict", "search", "focus"];
/** A map that would have to be smaller to fit the window scrolls instead. */
const MIN_READABLE_SCALE = 0.78;
const SCALE_STEP = 1.25;
const MAP_HISTORY_S = 3600;

/** Returns the filters and the selection from the URL. */
export function mapState() {
  return new URLSearchParams(location.hash.replace(/^[^?]*/, ""));
}

export function mapRequestPath() {
  const query = new URLSearchParams([...mapState()].filter(([name]) => MAP_FILTERS.includes(name)));
  query.set("dns", mapState().get("dns") === "show" ? "show" : "hide");
  return `v1/map?${query}`;
}

/** @param {Record<string, string>} changes an empty value removes the parameter */
function mapHref(changes) {
  const state = Object.entries({ ...Object.fromEntries(mapState()), ...changes });
  const query = new URLSearchParams(state.filter(([, value]) => value));
  return query.size ? `#workloads?${query}` : "#workloads";
}

/** @param {{namespace: string} | {focus: string}} scope replaces the other filters of workloads */
function scopeHref(scope) {
  return mapHref({ namespace: "", focus: "", label: "", search: "", select: "", ...scope });
}

/** @param {string} [error] */
function setupInstructions(error) {
  return h(
    "article",
    { class: "setup" },
    h("h2", {}, error ? "The workload map is not available" : "Turn on the workload map"),
    error && h("p", { class: "degraded" }, error),
    h("p", {}, "The map shows which workloads connected in the last hour, and what was denied."),
    h("p", {}, "It needs Kubernetes and the flow history, which is off by default:"),
    h("pre", {}, "kubectl -n kube-system set env daemonset/weft FLOW_HISTORY=on"),
    mutedText("When the agents have restarted, run ", h("code", {}, "kubectl weft ui"), "."),
  );
}

/** @param {MapView} map */
function mapSummary(map) {
  const problems = /** @type {const} */ (["denied", "unanswered", "audited"]);
  const focus = mapState().get("focus")?.replace(/\/+/, " ");
  const period = map.observed_s < MAP_HISTORY_S ? formatDuration(map.observed_s) : "hour";
  const omitted = [
    map.omitted_cards && pluralize(map.omitted_cards, "card"),
    map.omitted_links && pluralize(map.omitted_links, "arrow"),
  ].filter(Boolean).join(" and ");
  return [
    h(
      "p",
      { class: "totals" },
      focus && h("b", {}, `${focus} and its peers:`),
      h("b", {}, pluralize(map.workloads, "workload")),
      `${pluralize(map.flows, "flow")} in the last ${period}`,
      problems.map((verdict) =>
        map[verdict] > 0 &&
        h("a", { href: mapHref({ verdict }) }, verdictBadge(verdict, map[verdict]))
      ),
      omitted &&
        h(
          "span",
          { class: "faint" },
          `${omitted} did not fit. Select a card or use the filters to see more.`,
        ),
    ),
    !map.flows && mutedText("No recorded flows match."),
    map.notes.map((note) => mutedText(note)),
  ];
}

export class WorkloadsView {
  /** The map on the screen, which stays while the next one loads. @type {MapView | undefined} */
  map;
  /** The request that `map` answers. */
  path = "";
  /** The scale that the user chose, or 0 to fit the window. */
  scale = 0;
  viewport = byId("viewport");
  dnsCheckbox = /** @type {HTMLInputElement} */ (byId("show-dns"));
  /** @type {NodeListOf<HTMLInputElement | HTMLSelectElement>} */
  fields = document.querySelectorAll("#filters [name]");

  /**
   * @param {(path: string) => Promise<string>} fetchText
   * @param {() => void} onStateChange
   */
  constructor(fetchText, onStateChange) {
    this.fetchText = fetchText;
    this.onStateChange = onStateChange;
    for (const field of this.fields) {
      field.onchange = () =>
        this.pushState({
          ...field.name === "namespace" && { focus: "" },
          [field.name]: field.value,
        });
    }
    this.dnsCheckbox.onchange = () =>
      this.pushState({ dns: this.dnsCheckbox.checked ? "show" : "" });
    byId("clear-filters").onclick = () => location.hash = "#workloads";
    byId("suggest").onclick = () => this.downloadPolicies();
    byId("shrink").onclick = () => this.zoomTo(this.currentScale() / SCALE_STEP);
    byId("enlarge").onclick = () => this.zoomTo(this.currentScale() * SCALE_STEP);
    byId("fit").onclick = () => this.zoomTo(this.fittingScale());
    byId("workspace").onclick = ({ target }) => {
      const item = target instanceof Element && target.closest("[data-select]");
      if (item) {
        this.select(item.ariaPressed === "true" ? "" : item.getAttribute("data-select") ?? "");
      }
    };
    byId("workspace").onkeydown = ({ key }) => {
      if (key === "Escape") this.select("");
    };
    this.viewport.onpointermove = ({ pointerType, buttons, movementX, movementY }) => {
      if (pointerType === "mouse" && buttons === 1) this.viewport.scrollBy(-movementX, -movementY);
    };
  }

  /** @param {Record<string, string>} changes */
  pushState(changes) {
    history.pushState(null, "", mapHref(changes));
    this.onStateChange();
  }

  /** @param {Record<string, string>} changes */
  replaceState(changes) {
    history.replaceState(null, "", mapHref(changes));
    this.onStateChange();
  }

  /** @param {string} id a card or link; empty to close the details */
  select(id) {
    const selector = `#cards [data-select="${CSS.escape(id || mapState().get("select") || "")}"]`;
    this.replaceState({ select: id });
    const button = /** @type {HTMLElement | null} */ (document.querySelector(selector));
    button?.scrollIntoView({ block: "nearest", inline: "nearest" });
    byId("details").scrollTop = 0;
    (id ? byId("details") : button)?.focus({ preventScroll: true });
  }

  /** Copies the filters from the URL into their fields. */
  restoreFilters() {
    for (const field of this.fields) field.value = mapState().get(field.name) ?? "";
    this.dnsCheckbox.checked = mapState().get("dns") === "show";
  }

  /** Ignores the details panel, so that a selection does not resize the map. */
  fittingScale() {
    const { width = 1, height = 1 } = this.map ?? {};
    return Math.min(
      (byId("workspace").clientWidth - 2) / width,
      (this.viewport.offsetHeight - 2) / height,
      1,
    );
  }

  currentScale() {
    return this.scale || Math.max(this.fittingScale(), MIN_READABLE_SCALE);
  }

  /** @param {number} scale */
  zoomTo(scale) {
    const { scrollLeft, scrollTop, clientWidth, clientHeight } = this.viewport;
    const before = this.currentScale();
    this.scale = Math.min(Math.max(scale, 0.1), 2);
    byId("drawing").style.zoom = `${this.scale}`;
    /** @type {(offset: number, size: number) => number} */
    const keepCenter = (offset, size) => (offset + size / 2) * this.scale / before - size / 2;
    this.viewport.scrollTo(
      keepCenter(scrollLeft, clientWidth),
      keepCenter(scrollTop, clientHeight),
    );
  }

  async downloadPolicies() {
    /** @param {Child[]} children */
    const report = (...children) => show(byId("suggestion"), h("article", {}, children));
    const namespace = mapState().get("namespace");
    if (!namespace) {
      report("Choose a namespace to get NetworkPolicies that allow only its observed flows.");
      byId("namespaces").focus();
      return;
    }
    report(`Collecting the flows of ${namespace}…`);
    try {
      const path = `v1/policy/suggestion?${new URLSearchParams({ namespace })}`;
      /** @type {{yaml: string, complete: boolean, warnings: string[]}} */
      const { yaml, complete, warnings } = JSON.parse(await this.fetchText(path));
      if (!complete) throw new Error(`the flow history is incomplete: ${warnings.join("; ")}`);
      const href = URL.createObjectURL(new Blob([yaml], { type: "application/yaml" }));
      const download = `${namespace}-network-policies.yaml`;
      h("a", { href, download }).click();
      URL.revokeObjectURL(href);
      report(
        h("p", {}, "Downloaded ", h("code", {}, download), ". Review it before you apply it."),
        warnings.map((warning) => h("p", { class: "degraded" }, `▲ ${warning}`)),
        h("details", {}, h("summary", {}, "Show the YAML"), h("pre", {}, yaml)),
      );
    } catch (error) {
      report(`Cannot suggest policies: ${error instanceof Error ? error.message : error}`);
    }
  }

  hide() {
    byId("workloads-view").hidden = true;
  }

  /**
   * Updates the view. Returns what to show instead if there is no map.
   * @param {FetchResult<MapView | null>} result
   * @returns {Child}
   */
  update({ value, error }) {
    if (value !== undefined) this.map = value ?? undefined;
    const isFiltered = MAP_FILTERS.some((name) => mapState().has(name));
    // An error may be about a filter, which the user must be able to correct.
    if (!this.map && !(error && isFiltered)) {
      this.hide();
      return value === null || error ? setupInstructions(error) : mutedText("Loading…");
    }
    byId("workloads-view").hidden = false;
    byId("clear-filters").hidden = !isFiltered;
    byId("workspace").ariaBusy = `${!value}`;
    this.listNamespaces();
    const failure = error && h("p", { class: "failing", role: "alert" }, error);
    show(byId("workload-summary"), failure || (this.map && mapSummary(this.map)));
    const isNewQuery = value && this.path !== mapRequestPath();
    if (isNewQuery) Object.assign(this, { path: mapRequestPath(), scale: 0 });
    if (this.map) this.draw(this.map);
    if (isNewQuery) this.scrollToStart(value);
    if (!value && !error) show(byId("suggestion"));
    return [];
  }

  /**
   * Scrolls to the selection or the card with the most links, because the map's corner may be empty.
   * @param {MapView} map
   */
  scrollToStart({ cards, links }) {
    const degrees = cards.map((_, index) =>
      links.filter(({ from, to }) => from === index || to === index).length
    );
    const card = cards.find(({ id }) => id === mapState().get("select")) ??
      cards[degrees.indexOf(Math.max(...degrees))];
    if (!card) return;
    const [scale, { clientWidth, clientHeight }] = [this.currentScale(), this.viewport];
    this.viewport.scrollTo(
      card.rect.x * scale - clientWidth / 3,
      card.rect.y * scale - clientHeight / 2,
    );
  }

  listNamespaces() {
    const menu = /** @type {HTMLSelectElement} */ (byId("namespaces"));
    const chosen = mapState().get("namespace") ?? "";
    const names = new Set(["", ...this.map?.namespaces ?? [], chosen]);
    show(menu, [...names].map((value) => h("option", { value }, value || "All namespaces")));
    if (menu.value !== chosen) menu.value = chosen;
  }

  /** @param {MapView} map */
  draw(map) {
    const id = mapState().get("select");
    const card = map.cards.find((card) => card.id === id);
    const link = map.links.find((link) => linkId(map, link) === id);
    drawWorkloads(map, card ?? link, (namespace) => scopeHref({ namespace }));
    const scope = card?.kind === "Namespace" ? { namespace: card.name } : { focus: id ?? "" };
    show(
      byId("details"),
      card && cardDetails(card, scopeHref(scope)),
      link && linkDetails(map, link),
    );
    byId("details").hidden = !card && !link;
    byId("drawing").style.zoom = `${this.currentScale()}`;
  }
}
