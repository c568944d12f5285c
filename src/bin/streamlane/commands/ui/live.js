// Reloads the page in the background. The server renders everything; this script creates no markup.
"use strict";

const INTERVAL_MS = 2000;
const TIMEOUT_MS = 8000;

// Replaces only the nodes that changed, which preserves the focus, selection and scroll positions.
function patch(old, fresh) {
  if (old.open) fresh.open = true;
  if (old.isEqualNode(fresh)) return;
  const children = [...fresh.childNodes];
  if (old.childNodes.length === children.length && old.cloneNode().isEqualNode(fresh.cloneNode())) {
    children.forEach((child, i) => patch(old.childNodes[i], child));
  } else {
    old.replaceWith(fresh);
  }
}

function refresh() {
  if (document.hidden) return setTimeout(refresh, INTERVAL_MS);
  const request = Object.assign(new XMLHttpRequest(), { responseType: "document", timeout: TIMEOUT_MS });
  request.onloadend = () => {
    const fresh = request.response?.getElementById("page");
    document.body.classList.toggle("offline", !fresh);
    if (fresh) {
      document.title = request.response.title;
      patch(document.getElementById("page"), fresh);
    }
    setTimeout(refresh, INTERVAL_MS);
  };
  request.open("GET", location.search || "?");
  request.send();
}

if (document.body.classList.contains("live")) setTimeout(refresh, INTERVAL_MS);
