// Shows what happens without a reload. Everything here works without it too: forms are sent, and pages show the rest.

import { close } from "/push/push.js";
import { renewTokens } from "./forms.js";

const log = document.querySelector(".log");
const channel = Number(log?.dataset.channel);
const composer = document.querySelector(".composer");
const me = document.querySelector(".me").dataset.me;

// A page may already show what an event reports, so no handler just adds or resets.
const on = {
  message(event) {
    unsent(event.event)?.remove();
    if (event.channel !== channel) return count(event);
    stopTyping(event.author.id);
    if (document.getElementById(`m${event.id}`) || !("latest" in log.dataset)) return;
    add(event);
    seen(event.id);
  },
  read(event) {
    if (badgeOf(event.channel)?.hidden === false) refresh(".channels");
    close(`channel:${event.channel}`); // its notification
  },
  channel: () => refresh(".channels"),
  people: () => document.querySelector(".members") && refresh("#main"),
  presence({ online, offline }) {
    for (const user of [...online, ...offline]) {
      for (const element of document.querySelectorAll(`.members [data-user="${user}"]`)) {
        element.toggleAttribute("data-online", online.includes(user));
        element.querySelector(".status").textContent = online.includes(user) ? " online" : "";
      }
    }
  },
  typing(event) {
    if (String(event.user) === me) return;
    clearTimeout(typing.get(event.user)?.timer);
    typing.set(event.user, { name: event.name, timer: setTimeout(stopTyping, 5000, event.user) });
    showTyping();
  },
};

// Events and refreshes take turns, so that an older answer of the server never replaces something newer.
let turn = Promise.resolve();
const inTurn = (step) => (turn = turn.then(step).catch(reportError));

document.addEventListener("live:event", ({ detail }) => inTurn(() => on[detail.type]?.(detail)));

// What was read elsewhere while no page was open here.
for (const badge of document.querySelectorAll("[data-unread][hidden]")) close(`channel:${badge.dataset.unread}`);

let late;
let signedOut = false; // or somebody else has signed in
document.addEventListener("live:state", ({ detail }) => {
  const connected = detail === "connected";
  signedOut = detail === "logged out";
  clearTimeout(late); // going to another page is no reason to alarm anybody
  const banner = document.querySelector(".offline");
  for (const text of banner.children) text.hidden = text.dataset.state !== detail;
  if (connected) banner.hidden = true;
  else late = setTimeout(() => (banner.hidden = false), 2000);
});

// What is being written is not lost over what was missed.
for (const name of ["live:reload", "live:revoked"]) {
  document.addEventListener(name, (event) => {
    if (!composer?.text.value) return;
    event.preventDefault();
    if (signedOut) return;
    refresh(".lines");
    refresh(".channels");
  });
}

function add({ id, author, sent, time, html }) {
  const lines = log.querySelector(".lines");
  lines.querySelector(".empty")?.remove();
  let group = [...lines.querySelectorAll(".group")].at(-1);
  const since = new Date(sent) - new Date(group?.querySelector("time").dateTime);
  if (group?.dataset.author !== String(author.id) || since > 300_000) {
    group = document.getElementById("group").content.firstElementChild.cloneNode(true);
    group.dataset.author = author.id;
    const avatar = group.querySelector(".avatar");
    avatar.classList.add(`hue-${author.hue}`);
    avatar.textContent = author.initials;
    group.querySelector("h3").textContent = author.name;
    Object.assign(group.querySelector("time"), { dateTime: sent, textContent: time });
    lines.append(group);
  }
  const line = document.createElement("div");
  Object.assign(line, { id: `m${id}`, className: "message markdown" });
  line.innerHTML = html; // escaped by the server
  group.querySelector("div").append(line);
}

// What was written here and is not posted yet.
const unsent = (id) => document.querySelector(`.unsent [data-event="${id}"]`);
document.addEventListener("live:publish", ({ detail: { id, queue, payload, state, reason } }) => {
  let line = unsent(id);
  if (state === "done") line?.remove();
  if (!line && (state === "sending" || state === "failed") && payload.channel === channel) {
    line = document.getElementById("unsent").content.firstElementChild.cloneNode(true);
    line.dataset.event = id;
    line.querySelector("p").textContent = payload.text;
    line.querySelector("[name=again]").onclick = () => live.publish(queue, payload, id);
    line.querySelector("[name=delete]").onclick = () => (live.forget(id), line.remove());
    document.querySelector(".unsent").append(line);
  }
  if (!line) return;
  line.classList.toggle("failed", state === "failed");
  line.querySelector("small").textContent = state === "failed" ? `Not sent. ${reason}` : "Sending …";
});

const badgeOf = (channel) => document.querySelector(`[data-unread="${channel}"]`);

function count(message) {
  const badge = badgeOf(message.channel);
  if (!badge || String(message.author.id) === me || message.id <= Number(badge.dataset.newest)) return;
  badge.textContent = Number(badge.textContent) + 1;
  badge.hidden = false;
}

// Shows a part of the page as the server renders it now. Several changes at once cause one request.
const outdated = new Set();
function refresh(selector, delay = 300) {
  if (!outdated.size) setTimeout(inTurn, delay + Math.random() * 700, replaceOutdated);
  outdated.add(selector);
}

async function replaceOutdated() {
  const selectors = [...outdated];
  outdated.clear();
  let fresh;
  try {
    const response = await fetch(location.href, { signal: AbortSignal.timeout(10_000) });
    if (response.redirected || response.status === 404) return; // signed out, or no longer in the team
    if (!response.ok) throw new Error(response.statusText);
    fresh = new DOMParser().parseFromString(await response.text(), "text/html");
  } catch {
    return selectors.forEach((selector) => refresh(selector, 5000));
  }
  for (const each of selectors) document.querySelector(each)?.replaceWith(fresh.querySelector(each) ?? "");
  const last = [...document.querySelectorAll(".message")].at(-1);
  if (last) seen(Number(last.id.slice(1)));
}

async function post(path) {
  await renewTokens();
  const headers = { "X-CSRFToken": composer.csrfmiddlewaretoken.value };
  await fetch(composer.action + path, { method: "POST", headers }).catch(() => {}); // the next one will do
}

// A message is read when it is on the screen and somebody is there. Otherwise they get a notification.
const HERE = 120_000; // ms after the last movement
let moved = Date.now();
let unseen = 0; // the latest message that is not reported yet
let report;
function seen(id) {
  unseen = id;
  report ??= setTimeout(() => {
    report = undefined;
    if (document.visibilityState !== "visible" || Date.now() - moved > HERE) return;
    post(`seen/${unseen}/`);
    unseen = 0;
  }, 1000);
}
for (const name of ["pointermove", "pointerdown", "keydown", "visibilitychange"]) {
  document.addEventListener(name, () => {
    moved = Date.now();
    if (unseen) seen(unseen);
  });
}

const typing = new Map();
function stopTyping(user) {
  clearTimeout(typing.get(user)?.timer);
  if (typing.delete(user)) showTyping();
}
function showTyping() {
  const names = [...typing.values()].map(({ name }) => name);
  const line = document.querySelector(".typing");
  line.textContent = names.length ? `${names.slice(0, 3).join(", ")} ${names.length > 1 ? "are" : "is"} typing …` : "";
}

if (composer) {
  let told = 0;
  composer.text.addEventListener("input", () => {
    if (Date.now() - told < 3000 || !composer.text.value) return;
    told = Date.now();
    post("typing/");
  });
  composer.text.addEventListener("keydown", (event) => {
    if (event.key !== "Enter" || event.shiftKey || event.isComposing) return;
    event.preventDefault();
    composer.requestSubmit();
  });
  composer.addEventListener("submit", (event) => {
    if (signedOut) {
      document.querySelector(".offline").hidden = false;
      return event.preventDefault(); // the draft stays
    }
    if (!window.live || !("latest" in log.dataset)) return; // then the server sends the page with the message
    event.preventDefault();
    if (composer.text.value.trim()) live.publish("message_sender", { channel, text: composer.text.value });
    composer.text.value = "";
    told = 0;
    log.scrollTop = 0; // its end
  });
}
