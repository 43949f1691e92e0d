// Elements of the page. They are changed only where they differ from the new data, so that focus, selection and scroll positions stay.
//
// All text goes through `textContent` and attributes that hold text: names are never markup.
"use strict";

const SVG = "http://www.w3.org/2000/svg";

const byId = (id) => document.getElementById(id);
const inputById = (id) => /** @type {HTMLInputElement} */ (byId(id));
const childrenOf = (id) => /** @type {(HTMLElement | SVGElement)[]} */ ([...byId(id).children]);

/** @param {Event} event */
const targetOf = (event) => /** @type {HTMLElement} */ (event.target);

/**
 * A new element with a class and children.
 * @template {keyof HTMLElementTagNameMap} Name
 * @param {Name} name
 * @param {(Node | string)[]} children
 */
function element(name, className = "", children = []) {
  const created = document.createElement(name);
  created.className = className;
  created.append(...children);
  return created;
}

/**
 * @template {keyof SVGElementTagNameMap} Name
 * @param {Name} name
 * @param {Node[]} children
 */
function svgElement(name, children = []) {
  const created = document.createElementNS(SVG, name);
  created.append(...children);
  return created;
}

function setText(node, text) {
  if (node.textContent !== text) {
    node.textContent = text;
  }
}

function setAttributes(node, attributes) {
  for (const [name, value] of Object.entries(attributes)) {
    if (node.getAttribute(name) !== String(value)) {
      node.setAttribute(name, value);
    }
  }
}

/** Shows a text, or hides its element if there is none. */
function showText(node, text) {
  node.hidden = text === "";
  setText(node, text);
}

const childrenByKey = new WeakMap();

/**
 * Gives `parent` one child for each item, in their order.
 * @template Item
 * @template {Element} Child
 * @param {Element} parent
 * @param {Item[]} items
 * @param {(item: Item) => string} keyOf the identity of an item
 * @param {(item: Item) => Child} create creates the child of a new item
 * @param {(child: Child, item: Item) => void} update shows an item
 */
function showItems(parent, items, keyOf, create, update) {
  const focused = /** @type {HTMLElement} */ (document.activeElement);
  const before = childrenByKey.get(parent) ?? new Map();
  const now = new Map();
  for (const item of items) {
    const key = keyOf(item);
    now.set(key, before.get(key) ?? create(item));
    before.delete(key);
  }
  before.forEach((child) => child.remove());
  let next = parent.firstElementChild;
  for (const item of items) {
    const child = now.get(keyOf(item));
    update(child, item);
    if (child === next) {
      next = next.nextElementSibling;
    } else {
      parent.insertBefore(child, next);
    }
  }
  childrenByKey.set(parent, now);
  // A child that was moved has lost the focus.
  if (document.activeElement !== focused && parent.contains(focused)) {
    focused.focus({ preventScroll: true });
  }
}
