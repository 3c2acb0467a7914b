// Keeps the part of a page with data-live up to date, as long as the page is visible. Its value is the seconds
// between two updates.

import { showAgain } from "./charts.js";
import { updateChildren } from "./update.js";

const live = document.querySelector("[data-live]");
const every = 1000 * live?.dataset.live;
const lost = document.querySelector("[data-lost]");
const TOKENS = "[name=csrfmiddlewaretoken]";
let token = document.querySelector(TOKENS)?.value;
let timer;
let latest = 0; // numbers the requests, so that a slow answer cannot replace a newer one

async function refresh() {
  clearTimeout(timer);
  if (document.hidden) return;
  const request = ++latest;
  try {
    const address = new URL(location.href);
    address.searchParams.set("live", "");
    const response = await fetch(address, { signal: AbortSignal.timeout(30000) });
    if (response.redirected || response.status === 401 || response.status === 403) {
      lost.textContent = "You are signed out. Reload the page to sign in.";
      return;
    }
    if (!response.ok) throw new Error(response.status);
    const fresh = document.createElement("div");
    fresh.innerHTML = (await response.json()).html;
    if (request !== latest) return;
    keepToken(fresh);
    for (const outside of fresh.querySelectorAll("#pause-of-all, #pause-button")) {
      outside.remove();
      updateChildren(document.getElementById(outside.id), outside);
    }
    const beingRead = tails().filter(isBeingRead);
    updateChildren(live, fresh);
    for (const tail of tails()) if (!beingRead.includes(tail)) tail.scrollTop = tail.scrollHeight;
    showHeading(live.querySelector("[data-heading]")?.dataset.heading);
    showAgain();
    lost.textContent = "";
  } catch {
    if (request !== latest) return;
    lost.textContent = "The connection to the web server was lost, so this page may be out of date.";
  }
  if (!live.querySelector("[data-done]")) timer = setTimeout(refresh, every);
}

// The server recognizes a repeated form by its token, so an update must not change that.
function keepToken(fresh) {
  for (const field of fresh.querySelectorAll(TOKENS)) field.value = token ??= field.value;
}

// A text with data-tail shows its end as it grows, unless the user has scrolled up or selected a part of it.
function tails() {
  return [...live.querySelectorAll("[data-tail]")];
}

function isBeingRead(tail) {
  const selection = getSelection();
  if (!selection.isCollapsed && tail.contains(selection.anchorNode)) return true;
  return tail.scrollHeight - tail.scrollTop - tail.clientHeight > 2;
}

// The call of a job may become known only after its page was opened.
function showHeading(text) {
  const heading = document.querySelector(".dashboard h1");
  if (!text || text === heading.textContent) return;
  document.title = document.title.replace(heading.textContent, () => text);
  heading.textContent = text;
}

if (live) {
  for (const tail of tails()) tail.scrollTop = tail.scrollHeight;
  document.addEventListener("visibilitychange", refresh);
  timer = setTimeout(refresh, every);
}

// The list of queues follows what is typed into its search field, and the chosen group.
live?.addEventListener("input", ({ target }) => {
  if (target.id !== "find-queue" && target.id !== "find-group") return;
  const address = new URL(location.href);
  if (target.value) address.searchParams.set(target.name, target.value);
  else address.searchParams.delete(target.name);
  history.replaceState(history.state, "", address);
  latest++;
  clearTimeout(timer);
  timer = setTimeout(refresh, 150);
});

document.addEventListener("keydown", (event) => {
  if (event.key !== "Escape") return;
  for (const menu of document.querySelectorAll(".dashboard .menu[open]")) {
    menu.open = false;
    menu.querySelector("summary").focus();
  }
});

// On a phone the menus scroll sideways, and the current entry must be in view.
for (const entry of document.querySelectorAll(".dashboard :is(.bar, .tabs) [aria-current]")) {
  const menu = entry.parentElement;
  menu.scrollLeft = entry.offsetLeft - (menu.clientWidth - entry.offsetWidth) / 2;
}

// The buttons above search results say whether they take all results or the selected ones.
const results = document.querySelector("[data-selectable]");

function showSelection(event) {
  const all = results.querySelector("[data-select-all]");
  const boxes = [...results.querySelectorAll("[name=pick]")];
  if (event?.target === all) for (const box of boxes) box.checked = all.checked;
  const selected = boxes.filter((box) => box.checked);
  all.hidden = false;
  all.checked = selected.length === boxes.length;
  all.indeterminate = selected.length > 0 && !all.checked;
  for (const link of results.querySelectorAll("[data-for-all]")) link.hidden = selected.length > 0;
  for (const button of results.querySelectorAll("[data-verb]")) {
    const number = selected.filter((box) => box.dataset.actions.includes(button.dataset.verb)).length;
    button.hidden = !number;
    button.querySelector("span").textContent = number;
  }
}

if (results) {
  results.addEventListener("change", showSelection);
  addEventListener("pageshow", showSelection); // going back restores the checkboxes
  showSelection();
}
