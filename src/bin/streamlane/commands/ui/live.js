// Updates the page, continues searches, and copies text. The server renders everything; this script creates no markup.
"use strict";

const INTERVAL_MS = 2000;
const TIMEOUT_MS = 8000;
// A step of a search reads every partition, which takes long if Redis is distant. The updates report an outage.
const STEP_TIMEOUT_MS = 300000;
const COPIED_MS = 1500;
// The server accepts 8 KiB for the address and the headers of a request.
const MAX_QUERY_LENGTH = 6500;
// The browser or this script sets these attributes, so an update must not remove them.
const LOCAL_ATTRIBUTES = ["open", "data-copied"];

const sleep = (ms) => new Promise((resolve) => setTimeout(resolve, ms));

// Resolves to the finished request, even if it failed. `fetch` rejects an address that has a password.
function load(url, timeout = TIMEOUT_MS) {
  const request = Object.assign(new XMLHttpRequest(), { responseType: "document", timeout });
  return new Promise((resolve) => {
    request.onloadend = () => resolve(request);
    request.open("GET", url);
    // With this header, a wrong token does not open the browser's login dialog.
    request.setRequestHeader("X-Requested-With", "XMLHttpRequest");
    request.send();
  });
}

// Identifies a node among its siblings, even if its figures or its position change.
function keyOf(node) {
  const name = node.matches?.("tr, article") && node.querySelector("td, .problem > div, strong");
  return [node.nodeName, node.id || node.classList?.[0], name?.textContent].join(" ");
}

function isSelected(node) {
  const selection = getSelection();
  return !selection.isCollapsed && selection.containsNode(node, true);
}

// Whether the current update has left selected text outdated.
let hasKeptText = false;

// Changes `old` into `fresh` in place, which preserves the focus, selection and scroll positions.
function patch(old, fresh) {
  if (old.isEqualNode(fresh)) return;
  if (old.nodeType !== Node.ELEMENT_NODE) {
    // Selected text stays as it is, unless it reports a state.
    if (!isSelected(old) || old.parentElement.closest(".badge, .banner")) old.data = fresh.data;
    else hasKeptText = true;
    return;
  }
  if (fresh.hasAttribute("data-unchanged")) return;

  for (const name of old.getAttributeNames()) {
    if (!fresh.hasAttribute(name) && !LOCAL_ATTRIBUTES.includes(name)) old.removeAttribute(name);
  }
  for (const { name, value } of fresh.attributes) {
    if (old.getAttribute(name) !== value) old.setAttribute(name, value);
  }
  patchChildren(old, fresh);
}

function patchChildren(old, fresh) {
  const unused = new Map();
  for (const child of old.childNodes) {
    const key = keyOf(child);
    if (!unused.has(key)) unused.set(key, []);
    unused.get(key).push(child);
  }

  const children = [...fresh.childNodes].map((child) => {
    const match = unused.get(keyOf(child))?.shift();
    if (match) patch(match, child);
    return match ?? child;
  });
  for (const child of [...unused.values()].flat()) child.remove();

  // Moving a node drops its focus and selection, so the other nodes move around it.
  const isInUse = (node) => node.parentNode === old && (node.contains(document.activeElement) || isSelected(node));
  let next = old.firstChild;
  for (const child of children) {
    if (child === next || isInUse(child)) next = child.nextSibling;
    else old.insertBefore(child, next);
  }
}

async function update() {
  const page = document.getElementById("page");
  const { response, status } = await load(page.dataset.update ?? (location.search || "?"));
  const fresh = response?.getElementById("page");
  if (!fresh) {
    document.body.dataset.offline = status === 401 ? "unauthorized" : "unreachable";
    return;
  }

  delete document.body.dataset.offline;
  document.title = response.title;
  const wasWaiting = !page.dataset.update;
  hasKeptText = false;
  patch(page, fresh);
  if (hasKeptText) document.body.dataset.paused = "selection";
  else delete document.body.dataset.paused;
  if (wasWaiting && searchContinues()) runSearch();
}

const nextStep = () => document.querySelector("#progress a[rel=next]");
const searchContinues = () => nextStep()?.hasAttribute("data-continues");
// Identifies the running search, so that a stopped one ignores its last reply.
let currentSearch = null;

function setSearch(search) {
  currentSearch = search;
  document.body.classList.toggle("searching", search !== null);
}

// Appends the results of further steps until the server pauses the search. Waits during an outage.
async function runSearch() {
  const search = Symbol();
  setSearch(search);
  while (nextStep()) {
    const { response } = await load(nextStep().getAttribute("href"), STEP_TIMEOUT_MS);
    if (currentSearch !== search) return;

    const results = document.getElementById("results");
    const progress = response?.getElementById("progress");
    const error = response?.querySelector("#view > #error");
    if (!results) break;
    results.querySelector("#error")?.remove();
    if (error) {
      results.append(error);
      break;
    } else if (progress) {
      results.append(...response.querySelectorAll("#results > article"));
      patch(document.getElementById("progress"), progress);
      if (!searchContinues()) break;
    } else {
      await sleep(INTERVAL_MS);
      if (currentSearch !== search) return;
    }
  }
  setSearch(null);
}

async function copy(button) {
  // Unlike the whole address, the origin never has a password.
  const link = button.dataset.link;
  const text = link ? location.origin + location.pathname + link : button.previousSibling.textContent;
  try {
    await navigator.clipboard.writeText(text);
  } catch {
    // The clipboard API requires HTTPS or localhost.
    document.oncopy = (event) => {
      event.clipboardData.setData("text/plain", text);
      event.preventDefault();
    };
    const isCopied = document.execCommand("copy");
    document.oncopy = null;
    if (!isCopied) return prompt("Copy this text:", text);
  }

  button.toggleAttribute("data-copied", true);
  await sleep(COPIED_MS);
  button.removeAttribute("data-copied");
}

document.addEventListener("click", (event) => {
  if (event.target.matches("button.copy")) copy(event.target);
  if (nextStep()?.contains(event.target)) {
    event.preventDefault();
    if (currentSearch) setSearch(null);
    else runSearch();
  }
});

document.addEventListener("input", ({ target }) => {
  if (target.name !== "find") return;
  const isTooLong = String(new URLSearchParams(new FormData(target.form))).length > MAX_QUERY_LENGTH;
  target.setCustomValidity(isTooLong ? "This key is too long for the dashboard. Search with `streamlane tail --key`." : "");
});

async function keepUpdating() {
  for (;;) {
    await sleep(INTERVAL_MS);
    // A tab that is shown again has old figures until its next update.
    if (document.hidden) document.body.dataset.paused = "hidden";
    else await update().catch(reportError);
  }
}

keepUpdating();
if (searchContinues()) runSearch();
