// The map: a ring of few nodes with all their paths, or a grid of many with the paths that have a
// fault. A canvas, because 5,000 elements would not move smoothly.

/** @import { Network, NetworkNode, Path } from "./types.d.ts" */
/** @typedef {{ node: NetworkNode, x: number, y: number }} Place */
import { byId, link, show } from "./dom.js";
import { shortName } from "./names.js";
import { nodeMark, roundTrip, stateOf } from "./words.js";

const MOST_LINES = 600;
const MOST_ZOOM = 40;
/** Pixels between neighbours from which on all have their names. */
const ROOM_FOR_NAMES = 56;
/** The best first: the worse direction of a path is drawn. */
const STROKES = {
  ok: { colour: "--line", width: 1.5, dash: [] },
  unknown: { colour: "--line", width: 1, dash: [1, 6] },
  detour: { colour: "--warn", width: 2.5, dash: [] },
  lossy: { colour: "--warn", width: 2.5, dash: [2, 4] },
  failing: { colour: "--bad", width: 3, dash: [10, 6] },
};
/** The worst last, so that it is on top. */
const FILLS = {
  unknown: "--faint",
  ok: "--ok",
  degraded: "--warn",
  broken: "--bad",
  silent: "--bad",
};
const BY_NAME = new Intl.Collator("en", { numeric: true });

export class NetworkMap {
  canvas = /** @type {HTMLCanvasElement} */ (byId("canvas"));
  /** In the order of their names, so that a node keeps its place. @type {Place[]} */
  places = [];
  /** @type {{ from: Place, to: Place, via?: Place, path: Path }[]} */
  lines = [];
  ring = true;
  columns = 1;
  /** Pixels between neighbours, before zoom. */
  spacing = 1;
  view = { x: 0, y: 0, zoom: 1 };
  chosen = "";
  frame = 0;
  /** @type {{ network: Network, nodes: NetworkNode[] } | undefined} */
  shown;

  constructor() {
    const canvas = this.canvas;
    let dragged = 0;
    canvas.onpointerdown = (event) => {
      dragged = 0;
      canvas.setPointerCapture(event.pointerId);
    };
    canvas.onpointermove = (event) => {
      if (!event.buttons) return this.choose(this.at(event));
      dragged += Math.abs(event.movementX) + Math.abs(event.movementY);
      this.move(event.movementX, event.movementY);
    };
    canvas.onclick = (event) => dragged < 5 && this.open(this.at(event));
    canvas.onwheel = (event) => {
      // A pinch on a touchpad comes with Ctrl. The wheel alone scrolls the page.
      if (!event.ctrlKey) return;
      event.preventDefault();
      this.zoom(Math.exp(-event.deltaY / 200), event.offsetX, event.offsetY);
    };
    canvas.onkeydown = (event) => this.key(event);
    byId("zoom-in").onclick = () => this.zoom(1.6);
    byId("zoom-out").onclick = () => this.zoom(1 / 1.6);
    const again = () => this.shown && this.set(this.shown.network, this.shown.nodes);
    new ResizeObserver(again).observe(canvas);
    matchMedia("(prefers-color-scheme: dark)").onchange = again;
  }

  /**
   * @param {Network} network
   * @param {NetworkNode[]} nodes those of its nodes that are to be shown
   */
  set(network, nodes) {
    this.shown = { network, nodes };
    const { clientWidth: width, clientHeight: height } = this.canvas;
    if (!width) return;
    const count = Math.max(nodes.length, 1);
    this.ring = network.complete;
    this.columns = this.ring ? 1 : Math.ceil(Math.sqrt(count * width / height));
    const rows = Math.ceil(count / this.columns);
    const radius = { x: Math.min(width / 2 - 50, height * 0.8), y: height / 2 - 44 };
    this.spacing = this.ring ? 5 * radius.y / count : Math.min(width / this.columns, height / rows);
    this.places = [...nodes].sort((a, b) => BY_NAME.compare(a.name, b.name)).map((node, index) => {
      const angle = 2 * Math.PI * index / count;
      const x = this.ring
        ? width / 2 + radius.x * Math.sin(angle)
        : (index % this.columns + 0.5) * width / this.columns;
      const y = this.ring
        ? height / 2 - radius.y * Math.cos(angle)
        : (Math.floor(index / this.columns) + 0.4) * height / rows;
      return { node, x, y };
    });
    this.connect();
    this.choose(this.places.find((place) => place.node.name === this.chosen));
    this.move(0, 0);
  }

  connect() {
    const named = new Map(this.places.map((place) => [place.node.name, place]));
    /** @param {Path} path */
    const rank = (path) => Object.keys(STROKES).indexOf(path.state);
    /** @type {Map<string, NetworkMap["lines"][number]>} */
    const pairs = new Map();
    for (const from of this.places) {
      for (const path of from.node.paths ?? []) {
        const to = named.get(path.to);
        const key = JSON.stringify([from.node.name, path.to].sort());
        const other = pairs.get(key);
        if (to && (!other || rank(other.path) < rank(path))) {
          pairs.set(key, { from, to, via: named.get(path.via ?? ""), path });
        }
      }
    }
    this.lines = [...pairs.values()].sort((a, b) => rank(a.path) - rank(b.path)).slice(-MOST_LINES);
  }

  /** @param {Place} place */
  onScreen(place) {
    const { x, y, zoom } = this.view;
    return { x: place.x * zoom + x, y: place.y * zoom + y };
  }

  /** The node nearest to the pointer, if it is near enough for a finger. @param {MouseEvent} event */
  at(event) {
    let nearest, least = 24;
    for (const place of this.places) {
      const { x, y } = this.onScreen(place);
      const distance = Math.hypot(x - event.offsetX, y - event.offsetY);
      if (distance < least) [nearest, least] = [place, distance];
    }
    return nearest;
  }

  /** @param {Place | undefined} place */
  choose(place) {
    if (!place) return;
    const { node } = place;
    this.chosen = node.name;
    const reasons = node.reasons && `: ${node.reasons.join(", ")}`;
    show(byId("chosen"), link("node", node.name), " ", nodeMark(node), reasons);
    this.move(0, 0);
  }

  /** @param {Place | undefined} place */
  open(place) {
    if (place) location.hash = `#node/${encodeURIComponent(place.node.name)}`;
  }

  /** @param {KeyboardEvent} event */
  key(event) {
    if (event.ctrlKey || event.metaKey || event.altKey) return;
    const { places, columns, canvas } = this;
    const index = places.findIndex((place) => place.node.name === this.chosen);
    const step = { ArrowLeft: -1, ArrowRight: 1, ArrowUp: -columns, ArrowDown: columns }[event.key];
    const factor = { "+": 1.6, "=": 1.6, "-": 1 / 1.6 }[event.key];
    const next = places.at(index < 0 ? 0 : (index + (step ?? 0)) % places.length);
    if (event.key === "Enter") return this.open(places[index]);
    if (!next || !(step || factor)) return;
    event.preventDefault();
    this.choose(next);
    this.zoom(factor ?? 1);
    const { x, y } = this.onScreen(next);
    this.move(canvas.clientWidth / 2 - x, canvas.clientHeight / 2 - y);
  }

  /** Zooms, and keeps the point at `x`, `y` where it is. @param {number} factor */
  zoom(factor, x = this.canvas.clientWidth / 2, y = this.canvas.clientHeight / 2) {
    const { view } = this;
    const by = Math.min(Math.max(view.zoom * factor, 1), MOST_ZOOM) / view.zoom;
    view.zoom *= by;
    this.canvas.classList.toggle("zoomed", view.zoom > 1.001);
    this.move((x - view.x) * (1 - by), (y - view.y) * (1 - by));
  }

  /**
   * Moves the view, but not off the map, and draws it at the next frame.
   * @param {number} dx
   * @param {number} dy
   */
  move(dx, dy) {
    const { view, canvas } = this;
    view.x = Math.min(0, Math.max(view.x + dx, canvas.clientWidth * (1 - view.zoom)));
    view.y = Math.min(0, Math.max(view.y + dy, canvas.clientHeight * (1 - view.zoom)));
    this.frame ||= requestAnimationFrame(() => {
      this.frame = 0;
      this.draw();
    });
  }

  draw() {
    const { canvas } = this;
    const pen = canvas.getContext("2d");
    if (!pen || !canvas.clientWidth) return;
    const width = Math.round(canvas.clientWidth * devicePixelRatio);
    const height = Math.round(canvas.clientHeight * devicePixelRatio);
    if (canvas.width !== width || canvas.height !== height) {
      Object.assign(canvas, { width, height });
    }
    const style = getComputedStyle(canvas);
    /** @param {string} name */
    const colour = (name) => style.getPropertyValue(name);
    pen.setTransform(devicePixelRatio, 0, 0, devicePixelRatio, 0, 0);
    // Its own background: with forced colours, that of the page may be the colour of the ink.
    pen.fillStyle = colour("--panel");
    pen.fillRect(0, 0, canvas.clientWidth, canvas.clientHeight);
    Object.assign(pen, { font: "12px system-ui, sans-serif", textAlign: "center" });
    const labels = [...this.drawLines(pen, colour), ...this.drawNodes(pen, colour)];
    Object.assign(pen, { fillStyle: colour("--ink"), strokeStyle: colour("--panel") });
    Object.assign(pen, { lineWidth: 4, lineJoin: "round" });
    for (const { text, x, y } of labels) {
      pen.strokeText(text, x, y);
      pen.fillText(text, x, y);
    }
    if (!performance.getEntriesByName("drawn").length) performance.mark("drawn");
  }

  /**
   * @param {CanvasRenderingContext2D} pen
   * @param {(name: string) => string} colour
   */
  drawLines(pen, colour) {
    /** @type {{ text: string, x: number, y: number }[]} */
    const labels = [];
    for (const { from, to, via, path } of this.lines) {
      const [a, b] = [this.onScreen(from), this.onScreen(to)];
      const bend = via ? this.onScreen(via) : { x: (a.x + b.x) / 2, y: (a.y + b.y) / 2 };
      const stroke = STROKES[path.state];
      // Thin lines are drawn many times faster, and hide less of a large map.
      const lineWidth = this.ring ? stroke.width : 1;
      Object.assign(pen, { strokeStyle: colour(stroke.colour), lineWidth });
      pen.setLineDash(stroke.dash);
      pen.beginPath();
      pen.moveTo(a.x, a.y);
      pen.quadraticCurveTo(bend.x, bend.y, b.x, b.y);
      pen.stroke();
      if (this.lines.length > 15) continue;
      const fault = path.state === "lossy"
        ? `${path.loss_percent} % lost`
        : path.state === "failing" && "failing";
      const text = fault || (path.via ? `via ${shortName(path.via)}` : roundTrip(path.rtt_us));
      // Off the middle, where the diagonals cross.
      const along = (/** @type {"x" | "y"} */ axis) =>
        0.36 * a[axis] + 0.48 * bend[axis] + 0.16 * b[axis];
      labels.push({ text, x: along("x"), y: along("y") + 4 });
    }
    pen.setLineDash([]);
    // Of two that would overlap, that of the worse path stays.
    return labels.filter(({ x, y }, index) =>
      !labels.slice(index + 1).some((it) => Math.abs(it.x - x) < 56 && Math.abs(it.y - y) < 14)
    );
  }

  /**
   * @param {CanvasRenderingContext2D} pen
   * @param {(name: string) => string} colour
   */
  drawNodes(pen, colour) {
    const { clientWidth: width, clientHeight: height } = this.canvas;
    const room = this.spacing * this.view.zoom;
    const letters = this.ring ? 28 : Math.floor(room / 7);
    const labels = [];
    for (const [state, fill] of Object.entries(FILLS)) {
      const quiet = state === "ok" || state === "unknown";
      const r = quiet
        ? Math.min(room * (this.ring ? 0.2 : 0.13), 10)
        : Math.min(Math.max(room * 0.25, 5), 11);
      const ink = colour(fill);
      Object.assign(pen, { fillStyle: ink, strokeStyle: ink, lineWidth: quiet ? 1 : r / 2 });
      for (const place of this.places) {
        if (stateOf(place.node) !== state) continue;
        const { x, y } = this.onScreen(place);
        if (x < -room || y < -room || x > width + room || y > height + room) continue;
        drawShape(pen, state, x, y, r);
        const name = shortName(place.node.name);
        const chosen = place.node.name === this.chosen;
        if (chosen) pen.strokeRect(x - r - 5, y - r - 5, 2 * r + 10, 2 * r + 10);
        if (chosen || this.ring || room >= ROOM_FOR_NAMES) {
          // Names of nodes mostly differ at their end.
          const text = chosen || name.length <= letters ? name : `…${name.slice(1 - letters)}`;
          const above = this.ring && place.y < height / 2;
          labels.push({ text, x, y: above ? y - r - 9 : y + r + 17 });
        }
      }
    }
    return labels;
  }
}

/**
 * @param {CanvasRenderingContext2D} pen
 * @param {string} state
 * @param {number} x
 * @param {number} y
 * @param {number} r
 */
function drawShape(pen, state, x, y, r) {
  // So small, a square looks like a circle, and costs a fraction of it.
  if (state === "unknown" && r < 4) return pen.fillRect(x - 0.5, y - 0.5, 1, 1);
  if (r < 4) return pen.fillRect(x - r, y - r, 2 * r, 2 * r);
  pen.beginPath();
  if (state === "silent") {
    for (const side of [-r, r]) {
      pen.moveTo(x - side, y - r);
      pen.lineTo(x + side, y + r);
    }
  } else if (state === "broken") {
    pen.moveTo(x, y - r * 1.4);
    pen.lineTo(x + r * 1.4, y);
    pen.lineTo(x, y + r * 1.4);
    pen.lineTo(x - r * 1.4, y);
  } else if (state === "degraded") {
    pen.moveTo(x, y - r);
    pen.lineTo(x + r * 1.15, y + r);
    pen.lineTo(x - r * 1.15, y + r);
  } else pen.arc(x, y, r, 0, 2 * Math.PI);
  if (state === "silent" || state === "unknown") pen.stroke();
  else pen.fill();
}
