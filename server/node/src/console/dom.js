// Builds elements, and updates those on the page. All texts are inserted as text, never as HTML.

/** @param {string} id */
const $ = (id) => /** @type {HTMLElement} */ (document.getElementById(id));

/**
 * @template {keyof HTMLElementTagNameMap} Name
 * @param {Name} name
 * @param {string} [text]
 * @param {string} [className]
 */
function element(name, text, className) {
  const e = document.createElement(name);
  if (text !== undefined) e.textContent = text;
  if (className) e.className = className;
  return e;
}

/**
 * @param {string} name
 * @param {Record<string, string | number>} attributes
 * @param {...(Node | string)} children
 */
function shape(name, attributes, ...children) {
  const e = document.createElementNS("http://www.w3.org/2000/svg", name);
  for (const [key, value] of Object.entries(attributes)) e.setAttribute(key, `${value}`);
  e.append(...children);
  return e;
}

/**
 * Returns the parts of a message. A command between backticks becomes code, and one that prints a runbook links to it.
 * Keys and values are not messages: they must be shown as they are.
 * @param {string} text
 */
function message(text) {
  return text.split(/`([^`]+)`/).map((part, i) => {
    if (i % 2 === 0) return document.createTextNode(part);
    const code = element("code", part);
    const runbook = part.match(/^mainstay runbook ([a-z-]+)$/)?.[1];
    if (!runbook) return code;
    const link = Object.assign(element("a"), { href: `runbooks/${runbook}`, target: "_blank" });
    link.append(code);
    return link;
  });
}

/**
 * @param {keyof HTMLElementTagNameMap} name
 * @param {string} text
 * @param {string} [className]
 */
function messageElement(name, text, className) {
  const e = element(name, undefined, className);
  e.append(...message(text));
  return e;
}

/**
 * Returns a cell of a table, with a second line if there is a note.
 * @param {Node | string} content
 */
function cell(content, className = "", note = "") {
  const td = element("td", undefined, className);
  td.append(content, ...(note ? [messageElement("span", note, "quiet")] : []));
  return td;
}

/** @param {...HTMLElement} cells */
function row(...cells) {
  const tr = element("tr");
  tr.append(...cells);
  return tr;
}

/**
 * @param {string} text
 * @param {string} className
 * @param {() => unknown} onclick
 */
function button(text, className, onclick) {
  return Object.assign(element("button", text, className), { type: "button", onclick });
}

/**
 * Names what an item of a list stands for, so that `fill` finds its element again when the list changes.
 * @param {string | number} id
 * @param {HTMLElement} item
 */
function identified(id, item) {
  item.dataset.id = `${id}`;
  return item;
}

/** @param {Node} node */
const identity = (node) => `${node.nodeName} ${node instanceof HTMLElement ? (node.dataset.id ?? "") : ""}`;

/**
 * Whether the focus or a part of the selection is in a node.
 * @param {Node} node
 */
const isInUse = (node) => node.contains(document.activeElement) || Boolean(getSelection()?.containsNode(node, true));

/**
 * Makes the children of an element look like `children`. It changes the nodes that are there, because a browser drops the focus
 * and the selection with their nodes.
 * @param {Element} parent
 * @param {ChildNode[]} children
 */
function fill(parent, children) {
  const unused = Map.groupBy(parent.childNodes, identity);
  const wanted = children.map((child) => {
    const old = unused.get(identity(child))?.shift();
    if (old) copyNode(child, old);
    return old ?? child;
  });
  for (const node of [...unused.values()].flat()) node.remove();
  arrange(parent, wanted);
}

/**
 * Puts nodes into a parent in this order. A move drops the focus and the selection, too, so the others move around a node in use.
 * @param {Element} parent
 * @param {ChildNode[]} nodes
 */
function arrange(parent, nodes) {
  let next = parent.firstChild;
  for (const node of nodes) {
    // The nodes that this skips come later in the list, and move then.
    const stays = node === next || (next && follows(node, next) && isInUse(node));
    if (stays) next = node.nextSibling;
    else parent.insertBefore(node, next);
  }
}

/**
 * Whether a node is a later sibling of another one.
 * @param {Node} node
 * @param {Node} other
 */
function follows(node, other) {
  return node.parentNode === other.parentNode && other.compareDocumentPosition(node) === Node.DOCUMENT_POSITION_FOLLOWING;
}

/**
 * Makes a node on the page equal to a new one of the same kind.
 * @param {Node} from
 * @param {Node} to
 */
function copyNode(from, to) {
  if (from instanceof Text && to instanceof Text) copyText(from.data, to);
  if (from instanceof HTMLElement && to instanceof HTMLElement) to.onclick = from.onclick;
  if (from instanceof Element && to instanceof Element) {
    for (const name of to.getAttributeNames()) if (!from.hasAttribute(name)) to.removeAttribute(name);
    for (const { name, value } of from.attributes) if (to.getAttribute(name) !== value) to.setAttribute(name, value);
    fill(to, [...from.childNodes]);
  }
}

/**
 * Replaces only the part of a text that differs, so that a selection before or after a changing figure stays.
 * @param {string} text
 * @param {Text} to
 */
function copyText(text, to) {
  const old = to.data;
  if (old === text) return;
  const shorter = Math.min(old.length, text.length);
  let head = 0;
  while (head < shorter && old[head] === text[head]) head++;
  let tail = 0;
  while (head + tail < shorter && old.at(-1 - tail) === text.at(-1 - tail)) tail++;
  to.replaceData(head, old.length - head - tail, text.slice(head, text.length - tail));
}

/** @type {(id: string, text: string) => void} */
const setText = (id, text) => fill($(id), [document.createTextNode(text)]);
/** @type {(id: string, text: string) => void} */
const setMessage = (id, text) => fill($(id), message(text));
/** @type {(id: string, rows: HTMLElement[]) => void} */
const setRows = (id, rows) => fill(/** @type {HTMLTableElement} */ ($(id)).tBodies[0], rows);
