// Builds elements, and updates those on the page. All texts are inserted as text, never as HTML.
"use strict";

const $ = (id) => document.getElementById(id);

function element(name, text, className) {
  const e = document.createElement(name);
  if (text !== undefined) e.textContent = text;
  if (className) e.className = className;
  return e;
}

function shape(name, attributes, ...children) {
  const e = document.createElementNS("http://www.w3.org/2000/svg", name);
  for (const [key, value] of Object.entries(attributes)) e.setAttribute(key, value);
  e.append(...children);
  return e;
}

// Returns the parts of a message. A command between backticks becomes code, and one that prints a runbook links to it.
// Keys and values are not messages: they must be shown as they are.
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

function messageElement(name, text, className) {
  const e = element(name, undefined, className);
  e.append(...message(text));
  return e;
}

// Returns a cell of a table, with a second line if there is a note.
function cell(content, className = "", note = "") {
  const td = element("td", undefined, className);
  td.append(content, ...(note ? [messageElement("span", note, "quiet")] : []));
  return td;
}

function row(...cells) {
  const tr = element("tr");
  tr.append(...cells);
  return tr;
}

function button(text, className, onclick) {
  return Object.assign(element("button", text, className), { type: "button", onclick });
}

// Replaces the children of an element only if they differ, so that a selection or the focus survives an update.
function fill(parent, children) {
  const old = parent.childNodes;
  if (old.length !== children.length) return parent.replaceChildren(...children);
  children.forEach((child, i) => { if (!child.isEqualNode(old[i])) old[i].replaceWith(child); });
}

const setText = (id, text) => fill($(id), [document.createTextNode(text)]);
const setMessage = (id, text) => fill($(id), message(text));
const setRows = (id, rows) => fill($(id).tBodies[0], rows);
