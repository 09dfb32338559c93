// Builds elements. Text only ever becomes text nodes: names come from users.

/** @import { Answer, Child } from "./types.d.ts" */
import { shortName } from "./names.js";

/**
 * @param {string} tag
 * @param {Record<string, string>} attributes
 * @param {Child[]} children
 */
export function h(tag, attributes, ...children) {
  const element = document.createElement(tag);
  for (const [name, value] of Object.entries(attributes)) element.setAttribute(name, value);
  /** @param {Child} child */
  const add = (child) => {
    if (Array.isArray(child)) child.forEach(add);
    else if (child) element.append(child);
  };
  add(children);
  return element;
}

/** @param {string} id */
export function byId(id) {
  const element = document.getElementById(id);
  if (!element) throw new Error(`the page has no #${id}`);
  return element;
}

/**
 * Gives `element` these children. It changes only what differs, so that focus, selected text and
 * scrolling outlast an update.
 * @param {Element} element
 * @param {Child[]} children
 */
export function show(element, ...children) {
  patch(element, h("div", {}, children));
}

/**
 * @param {Element} old
 * @param {Element} wanted
 */
function patch(old, wanted) {
  const children = [...wanted.childNodes];
  while (old.childNodes.length > children.length) old.lastChild?.remove();
  children.forEach((child, index) => {
    const there = old.childNodes[index];
    if (!there) old.append(child);
    else if (there instanceof Element && child instanceof Element && alike(there, child)) {
      patch(there, child);
    } else if (!there.isEqualNode(child)) there.replaceWith(child);
  });
}

/**
 * Whether both have the same tag and attributes. `open` is the reader's choice.
 * @param {Element} one
 * @param {Element} other
 */
function alike(one, other) {
  const names = [...one.getAttributeNames(), ...other.getAttributeNames()];
  return one.tagName === other.tagName &&
    names.every((name) => name === "open" || one.getAttribute(name) === other.getAttribute(name));
}

/**
 * A table that scrolls sideways on a narrow screen, also by keyboard.
 * @param {string} label
 * @param {HTMLElement} content
 */
export function scrolling(label, content) {
  return h("div", { class: "scroll", role: "region", "aria-label": label, tabindex: "0" }, content);
}

/**
 * @param {string} label
 * @param {string[]} heads
 * @param {Child[][]} rows
 */
export function table(label, heads, rows) {
  const head = h("tr", {}, heads.map((text) => h("th", { scope: "col" }, text)));
  const body = rows.map((row) => h("tr", {}, row.map((cell) => h("td", {}, cell))));
  return scrolling(label, h("table", {}, h("thead", {}, head), h("tbody", {}, body)));
}

/** @param {Child[]} children */
export function remark(...children) {
  return h("p", { class: "faint" }, children);
}

/**
 * Says how much a list leaves out, if anything.
 * @param {number} shown
 * @param {number} all
 */
export function leftOut(shown, all) {
  return remark(all > shown && `${shown} of ${all.toLocaleString("en")}. Search to find others.`);
}

/**
 * @param {string} view
 * @param {string} name
 */
export function link(view, name) {
  const href = `#${view}/${encodeURIComponent(name)}`;
  const text = view === "node" ? shortName(name) : name;
  return h("a", text === name ? { href } : { href, title: name }, text);
}

/**
 * @template T
 * @param {Answer<T>} answer
 * @param {(value: T) => Child} render
 */
export function answered(answer, render) {
  return answer.value ? render(answer.value) : remark(answer.error ?? "Asking…");
}
