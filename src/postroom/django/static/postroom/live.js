/**
 * Receives live events, and publishes to queues. It connects, resumes where it was after every interruption, and never
 * gives up.
 *
 * A page with the template tag {% live_events %} is connected by itself. Its own scripts listen on the document:
 *
 *     document.addEventListener("live:event", ({ detail }) => show(detail));
 *     document.addEventListener("live:state", ({ detail }) => banner.hidden = detail === "connected");
 *
 * If events were missed that the server no longer has, the page is reloaded. To load only its data instead, listen to
 * "live:reload" and call preventDefault(). The same holds for "live:revoked": what the user may see has changed, or the
 * user has signed out, so the page is reloaded, or fetches its data again.
 *
 * live.publish("orders", { book: 7 }) publishes to a queue that the application has opened for this user. It returns the
 * event's id, and the page is told how far the event is:
 *
 *     document.addEventListener("live:publish", ({ detail: { id, queue, payload, state, reason } }) => …);
 *
 * The state is "sending", then "accepted" when it is in the queue, and "done" or "failed" when its worker has ended. This
 * survives lost connections and reloads of the page. Events that have failed are kept: live.publish(queue, payload, id)
 * tries again, live.forget(id) gives up. If the worker is once=True, an id never has its effect twice, and one that was
 * given up never has it later.
 *
 * With mount_live, a page is connected by <script type="module" src="/live/live.js" data-postroom-live="POSITION">, or
 * calls live = await join({ since, headers }). Other pages call live = connect({ url, since, renew, user }).
 *
 * @typedef {object} Options
 * @property {string} url where the live server is: "/live/", or ":8001/live/" for a port of the page's own host
 * @property {string} [since] the position from which the page's data was read; by default only new events come
 * @property {string} [renew] an address that sends a new cookie with a token
 * @property {string} [rights] what that address answers as long as the user's rights are the same; by default every
 *   revocation counts as a change
 * @property {string} [user] the user's id, as in the token; only who has one can publish
 * @property {"websocket" | "stream" | "poll"} [transport] the best one that the server has; by default the first
 * @property {() => HeadersInit} [headers] those for `renew`, if the login is not in a cookie
 * @property {EventTarget} [target] where the events go; the document by default
 *
 * @typedef {{ id: string, event?: unknown, events?: { id: string, event: unknown }[], reload?: true }} Message
 * @typedef {"connecting" | "connected" | "logged out"} State
 * @typedef {{ since: string, message: Message }} Received what came after this position
 * @typedef {{ status: number, error?: string }} Answer to an event that was published
 *
 * @typedef {object} Published
 * @property {string} id
 * @property {string} queue
 * @property {unknown} payload
 * @property {string} user
 * @property {"sending" | "accepted" | "done" | "failed" | "forgotten"} state the page is not told of the last one
 * @property {string} reason why it has failed, if the server or the worker says that
 */

const SILENT = 60_000; // ms without a word, after which a connection is dead: the server speaks every 25 s
const LONGEST_PAUSE = 15_000; // ms between attempts
const FALLBACK = 600_000; // ms after which a WebSocket is tried again
const TRANSPORTS = [overWebSocket, overStream, overPolling];
// ms until each has said something. Some networks neither let a WebSocket through nor refuse it, and a proxy that collects
// answers lets nothing of a stream through at first.
const OPENS = [10_000, 5000, SILENT];
const LASTED = 10_000; // ms after which a stream may end in the ordinary way, and is resumed without telling the page
const MOST_WAITING = 500; // messages of another tab, while this one asks for what it has missed
const UNANSWERED = 15_000; // ms without an answer, after which an event is sent again
const PAUSE = 2000; // ms before an event is sent again that the server could not accept now
const LARGEST = 65_536; // bytes of an event
const LASTING = [400, 403, 413, 500]; // answers that would be the same the next time
const STORED = "postroom-published"; // in sessionStorage

/** The token is not valid. With status 410 it was revoked: what the user may see has changed. */
class Unauthorized extends Error {
  /** @param {number} status */
  constructor(status) {
    super();
    this.revoked = status === 410;
  }
}

/**
 * Connects to the live events that the application has mounted where this script is. Waits until the user is logged in.
 *
 * @param {Pick<Options, "since" | "headers" | "target">} options
 */
export async function join({ since, headers, target = document } = {}) {
  const renew = new URL("token", import.meta.url).href;
  for (let failures = 1; ; failures++) {
    const response = await askForToken(renew, headers);
    const rights = response?.ok && (await response.text().catch(() => ""));
    if (response && rights) {
      since ||= response.headers.get("Postroom-Position") ?? "";
      return connect({ ...JSON.parse(rights), rights, since, renew, headers, target });
    }
    const refused = response && !response.ok && response.status < 500;
    target.dispatchEvent(new CustomEvent("live:state", { detail: refused ? "logged out" : "connecting" }));
    await new Promise((resolve) => {
      if (refused) document.addEventListener("visibilitychange", resolve, { once: true });
      else setTimeout(resolve, Math.random() * Math.min(LONGEST_PAUSE, 500 * 2 ** failures));
    });
  }
}

/** @param {Options} options */
export function connect({ url, since = "", renew, rights, user = "", headers, transport: best, target = document }) {
  const address = new URL(url.startsWith(":") ? `//${location.hostname}${url}` : url, location.href);
  let position = since;
  const first = best === "poll" ? 2 : best === "stream" ? 1 : 0;
  let transport = first; // in TRANSPORTS
  let fallbackSince = 0; // ms since the epoch
  let failures = 0;
  let revoked = false; // and the page was not told yet
  /** @type {State | undefined} */
  let state;
  let wake = () => {}; // ends the pause before the next attempt
  let connection = new AbortController();
  /** @type {WebSocket | undefined} */
  let socket;
  /** @type {(answer?: Answer) => void} */
  let answered = () => {};

  /** @param {string} name @param {unknown} detail */
  const tell = (name, detail) =>
    target.dispatchEvent(new CustomEvent(`live:${name}`, { detail, cancelable: name !== "event" }));

  /** @param {State} now */
  const change = (now) => {
    if (state === now) return;
    tell("state", (state = now));
    if (now === "connected") publisher.goOn();
    else tabs.share({ state }); // a message says that it is connected again
  };

  /** Sends an event, and returns the answer; nothing if the connection is lost. @param {string} text */
  const ask = async (text) => {
    if (socket?.readyState !== 1) return post(address, text); // it is not open
    const late = setTimeout(() => connection.abort(), UNANSWERED);
    /** @type {Answer | undefined} */
    const answer = await new Promise((resolve) => {
      answered = resolve;
      /** @type {WebSocket} */ (socket).send(text);
    });
    clearTimeout(late);
    return answer;
  };
  const publisher = publishing(user, ask, (published) => tell("publish", published));

  /** @param {Message | Answer} message */
  const receive = (message) => {
    if ("status" in message) return answered(message);
    failures = 0;
    change("connected");
    for (const each of message.events ?? ("event" in message ? [message] : [])) {
      position = each.id;
      const outcome = /** @type {any} */ (each.event)?.["live:publish"];
      if (outcome) publisher.settle(outcome);
      else tell("event", each.event);
    }
    position = message.id;
    if (message.reload) {
      publisher.askAgain(); // what became of them may be among what was missed
      if (tell("reload", undefined)) reload();
    }
  };

  /** Receives what another tab has got. False if something is missing before it. @param {Received} received */
  const accept = ({ since, message }) => {
    if (message.reload || !(place(since) <= place(position))) return false;
    const events = message.events?.filter(({ id }) => place(id) > place(position));
    if (place(message.id) > place(position)) receive({ ...message, events });
    else change("connected");
    return true;
  };
  const interrupt = () => (connection.abort(), wake());
  const tabs = sharing(JSON.stringify([address, renew, rights, user]), accept, change, interrupt);

  /** @param {number} ms */
  const rest = (ms) =>
    new Promise((resolve) => {
      wake = () => resolve(undefined);
      setTimeout(resolve, ms);
    });

  const run = async () => {
    for (;;) {
      connection = new AbortController();
      // What failed then may work now. But no stream is given up for that.
      const settled = tabs.follows() || (transport === 1 && state === "connected");
      if (transport && !settled && Date.now() - fallbackSince > FALLBACK) transport = first;
      if (!transport) tabs.leave();
      let leads = true;
      let heard = false;
      const began = Date.now();
      try {
        leads = !transport || tabs.lead();
        if (!leads && !(await tabs.follow(connection.signal))) continue;
        const at = new URL(address);
        if (!leads || (transport === 2 && state !== "connected")) at.searchParams.set("now", ""); // answered at once
        if (position) at.searchParams.set("since", position);
        const chosen = leads ? transport : 2;
        const alive = watchdog(() => connection.abort(), OPENS[chosen]);
        const listen = (/** @type {Message | Answer} */ message) => {
          heard = true;
          alive.heard();
          if (!("status" in message)) tabs.received({ since: position, message });
          receive(message);
        };
        let pause;
        try {
          pause = await TRANSPORTS[chosen](at, connection.signal, listen, (opened) => (socket = opened));
        } finally {
          alive.stop();
          connection.abort(); // or a stream that cannot be read stays open
        }
        if (leads && pause) await rest(Number(pause));
        if (chosen === 2) continue; // a poll ends with its answer
        if (first === 1 && heard && Date.now() - began > LASTED) continue;
      } catch (error) {
        if (error instanceof Unauthorized) {
          if (error.revoked) tabs.revoke();
          revoked ||= error.revoked;
          const allowed = await renewed(renew, headers);
          if (revoked && allowed !== undefined) {
            revoked = false;
            const same = rights !== undefined && rights === allowed;
            if (rights !== undefined && allowed !== null) rights = allowed;
            if (!same && tell("revoked", undefined)) reload();
          }
          if (allowed === null) {
            change("logged out"); // perhaps the user logs in again in another tab
            await new Promise((resolve) => (wake = () => resolve(undefined)));
            continue;
          }
          if (failures++ === 0) continue;
        }
      } finally {
        answered();
      }
      if (transport && leads && tabs.follows()) continue; // another tab has taken over
      change("connecting");
      // Some networks let no WebSocket through, and some no stream. One that has worked will work again.
      if (!heard && ++failures % 2 === 0 && leads && navigator.onLine) {
        transport = (transport + 1) % TRANSPORTS.length || first;
        fallbackSince = Date.now();
      }
      await rest(Math.random() * Math.min(LONGEST_PAUSE, 500 * 2 ** failures));
    }
  };

  // After sleep, or when the network is back: at once. What was connected may be dead without having noticed.
  addEventListener("online", () => (connection.abort(), wake()));
  addEventListener("offline", () => connection.abort());
  addEventListener("pageshow", (event) => event.persisted && (connection.abort(), wake()));
  document.addEventListener("visibilitychange", () => document.visibilityState === "visible" && (tabs.take(), wake()));
  addEventListener("pagehide", () => tabs.leave());

  change("connecting");
  publisher.askAgain();
  run();
  return { publish: publisher.publish, forget: publisher.forget };
}

/** Grows with each entry of the stream. @param {string} position */
const place = (position) => parseInt(position);

/**
 * Without WebSockets, one tab receives for all tabs that show the same: browsers open only six connections to a host, so
 * no further page could load while six tabs have one each. It is the tab that somebody looked at last, as browsers may stop
 * the others.
 *
 * For a moment two tabs may lead, or none. That loses no event: each message says what it comes after, so a tab notices
 * that something is missing, and asks the server.
 *
 * @param {string} name the same for all tabs that may share
 * @param {(received: Received) => boolean} accept false if something is missing before it
 * @param {(state: State) => void} change @param {() => void} yielded another tab has taken over
 */
function sharing(name, accept, change, yielded) {
  /** @type {BroadcastChannel | undefined} */
  let channel;
  let own = 0; // this tab's claim to lead; the highest one wins
  let other = 0; // that of the tab that leads, if it is another one
  let complete = false; // this tab has all that the server has sent
  let revoked = false; // another tab was told that the token is
  /** @type {(Received | { state: State })[]} */
  let waiting = [];
  let wake = () => {};

  const claim = () => {
    own = (document.visibilityState === "visible" ? Date.now() : 0) + Math.random();
    other = 0;
    waiting = [];
    channel?.postMessage({ claim: own });
  };

  /** @param {MessageEvent} message */
  const hear = ({ data }) => {
    if (data.claim < own) channel?.postMessage({ claim: own });
    else if (data.claim) {
      other = data.claim;
      if (own) yielded();
      own = 0;
    } else if (data.left) other = data.left === other ? 0 : other;
    else if (data.revoked) revoked = true;
    else if (!own && waiting.push(data) > MOST_WAITING) waiting.shift();
    wake();
  };

  return {
    follows: () => other > 0,

    /** Whether this tab leads. If no tab does, this one does from now on. Throws Unauthorized if another tab was told so. */
    lead() {
      if (!channel) {
        channel = new BroadcastChannel(`postroom ${name}`);
        channel.onmessage = hear;
      }
      if (revoked) throw new Unauthorized(410);
      if (!own && !other) claim();
      return own > 0;
    },

    /** Somebody looks at this tab. */
    take() {
      if (channel) claim();
      wake();
    },

    leave() {
      if (own) channel?.postMessage({ left: own });
      channel?.close();
      channel = undefined;
      own = other = 0;
      complete = false;
      waiting = [];
    },

    /**
     * Passes on what the leading tab receives. Returns true when something is missing, and false when it leads no more.
     *
     * @param {AbortSignal} signal
     */
    async follow(signal) {
      const alive = watchdog(() => ((other = 0), wake()));
      signal.addEventListener("abort", () => wake());
      try {
        while (other && !revoked) {
          signal.throwIfAborted();
          for (let next; (next = waiting.shift()); alive.heard()) {
            if ("state" in next) change(next.state);
            else if (!(complete = accept(next))) waiting = [];
          }
          if (!complete) return true;
          await new Promise((resolve) => (wake = () => resolve(undefined)));
        }
        return false;
      } finally {
        alive.stop();
      }
    },

    /** The server has sent this. @param {Received} received */
    received(received) {
      complete = own > 0 || !received.message.events?.length; // an answer has only the first part of much
      this.share(received);
    },

    /** Tells the tabs that follow this one. @param {Received | { state: State }} what */
    share(what) {
      if (own) channel?.postMessage(what);
    },

    /** The token was revoked. The next one is for all tabs, so the server would not tell them. */
    revoke() {
      if (!revoked) channel?.postMessage({ revoked: true });
      revoked = false;
    },
  };
}

/**
 * What this tab has published and is not done yet. Events are sent one after the other, so they keep their order.
 *
 * @param {string} user @param {(text: string) => Promise<Answer | undefined>} ask @param {(published: Published) => void} tell
 */
function publishing(user, ask, tell) {
  /** @type {Published[]} */
  let ours = JSON.parse(sessionStorage.getItem(STORED) ?? "[]").filter((/** @type {Published} */ each) => each.user === user);
  let sending = false;
  let goOn = () => {}; // ends the pause before the next attempt

  const save = () => {
    try {
      sessionStorage.setItem(STORED, JSON.stringify(ours));
    } catch {
      console.warn("The browser's storage is full: unsent events are lost if this page is closed or reloaded.");
    }
  };

  /** @param {Published} published */
  const drop = (published) => {
    ours = ours.filter((each) => each !== published);
    save();
  };

  /** @param {Published} published @param {Published["state"]} state */
  const change = (published, state, reason = "") => {
    Object.assign(published, { state, reason });
    if (state === "done") drop(published);
    else save();
    tell({ ...published });
  };

  const send = async () => {
    if (sending) return;
    sending = true;
    for (let next; (next = ours.find(({ state }) => state === "sending" || state === "forgotten")); ) {
      const { queue, id, payload, state } = next;
      const text = JSON.stringify({ queue, id, payload, ...(state === "forgotten" && { cancel: true }) });
      const answer =
        new Blob([text]).size > LARGEST ? { status: 413, error: `it is larger than ${LARGEST} bytes` } : await ask(text);
      if (next.state !== state) continue; // its worker was faster than the answer, or it was forgotten meanwhile
      if (state === "forgotten" && answer && [202, ...LASTING].includes(answer.status)) drop(next);
      else if (answer?.status === 202) change(next, "accepted");
      else if (answer && LASTING.includes(answer.status)) change(next, "failed", answer.error);
      else {
        await new Promise((resolve) => {
          goOn = () => resolve(undefined);
          setTimeout(resolve, PAUSE);
        });
      }
    }
    sending = false;
  };

  return {
    /** @param {string} queue @param {unknown} payload @param {string} [id] that of an event that has failed, to try again */
    publish(queue, payload, id = `${user}:${random()}`) {
      if (!user) throw new Error("only users who are logged in can publish");
      ours = ours.filter((each) => each.id !== id);
      ours.push({ id, queue, payload, user, state: "sending", reason: "" });
      change(ours[ours.length - 1], "sending");
      send();
      return id;
    },

    /** An event that has failed is not to run later either, if somebody sends dead letters back. @param {string} id */
    forget(id) {
      const published = ours.find((each) => each.id === id);
      if (!published) return;
      published.state = "forgotten"; // until the server knows
      save();
      send();
    },

    /** The worker has ended. @param {Published} outcome */
    settle({ id, state, reason }) {
      const published = ours.find((each) => each.id === id); // otherwise it is another tab's
      if (published && published.state !== "forgotten") change(published, state, reason);
    },

    /** Sends what is not done yet once more: if it was done already, the worker only says so. */
    askAgain() {
      for (const each of ours.filter(({ state }) => state !== "forgotten"))
        change(each, each.state === "failed" ? "failed" : "sending", each.reason);
      send();
    },

    goOn: () => goOn(),
  };
}

function random() {
  return [...crypto.getRandomValues(new BigUint64Array(2))].map((number) => number.toString(36)).join("-");
}

/** Loads the page again, but not twice in 30 seconds: the application may not reach the broker at present. */
function reload() {
  const earliest = Number(sessionStorage.getItem("postroom-live")) + 30_000;
  const at = Math.max(Date.now(), earliest);
  sessionStorage.setItem("postroom-live", String(at));
  setTimeout(() => location.reload(), at - Date.now());
}

/** @param {string} address @param {Options["headers"]} headers */
function askForToken(address, headers) {
  return fetch(address, { cache: "no-store", redirect: "manual", headers: headers?.() }).catch(() => undefined);
}

/**
 * The answer with a new token; null if there is none, undefined while the application does not answer.
 *
 * @param {string | undefined} address @param {Options["headers"]} headers
 */
async function renewed(address, headers) {
  if (!address) return null;
  const response = await askForToken(address, headers);
  if (response === undefined || response.status >= 500) return undefined;
  return response.ok ? response.text().catch(() => undefined) : null;
}

/** Calls `dead` when `heard` was not called for too long. @param {() => void} dead @param {number} first ms until the first call */
function watchdog(dead, first = SILENT) {
  let timer = setTimeout(dead, first);
  return {
    heard() {
      clearTimeout(timer);
      timer = setTimeout(dead, SILENT);
    },
    stop: () => clearTimeout(timer),
  };
}

/**
 * Each transport ends with its connection.
 *
 * @param {URL} address @param {AbortSignal} signal @param {(message: Message | Answer) => void} receive
 * @param {(socket: WebSocket) => void} opened
 */
function overWebSocket(address, signal, receive, opened) {
  const at = new URL(address);
  at.protocol = at.protocol.replace("http", "ws");
  return new Promise((resolve, reject) => {
    const socket = new WebSocket(at);
    opened(socket);
    signal.addEventListener("abort", () => {
      socket.onclose = socket.onmessage = null; // a dead connection may take a minute to close
      socket.close();
      resolve(undefined);
    });
    socket.onmessage = ({ data }) => receive(JSON.parse(data));
    socket.onclose = ({ code }) => {
      if (code === 4401 || code === 4410) reject(new Unauthorized(code - 4000));
      else resolve(undefined);
    };
  });
}

/** @param {URL} address @param {AbortSignal} signal @param {(message: Message) => void} receive */
async function overStream(address, signal, receive) {
  const response = await ask(address, signal, "text/event-stream");
  const reader = /** @type {ReadableStream<Uint8Array>} */ (response.body).getReader();
  const decoder = new TextDecoder();
  let text = "";
  for (;;) {
    const { value, done } = await reader.read();
    if (done) return;
    text += decoder.decode(value, { stream: true });
    const blocks = text.split("\n\n");
    text = /** @type {string} */ (blocks.pop());
    for (const block of blocks) {
      const fields = Object.fromEntries(block.split("\n").map((line) => line.split(/: (.*)/s, 2)));
      if (fields.id) {
        receive({ id: fields.id, ...(fields.data && { [fields.event ?? "event"]: JSON.parse(fields.data) }) });
      }
    }
  }
}

/**
 * Returns the ms until the next poll, which a server asks for if it cannot let a request wait.
 *
 * @param {URL} address @param {AbortSignal} signal @param {(message: Message) => void} receive
 */
async function overPolling(address, signal, receive) {
  const response = await ask(address, signal, "application/json");
  receive(await response.json());
  return 1000 * Number(response.headers.get("Postroom-Pause"));
}

/** @param {URL} address @param {AbortSignal} signal @param {string} accept */
async function ask(address, signal, accept) {
  const response = await fetch(address, { signal, headers: { Accept: accept }, credentials: "include", cache: "no-store" });
  if (response.status === 401 || response.status === 410) throw new Unauthorized(response.status);
  if (!response.ok) throw new Error(`the live server answered ${response.status}`);
  return response;
}

/** Publishes an event where there is no WebSocket. @param {URL} address @param {string} body @returns {Promise<Answer | undefined>} */
async function post(address, body) {
  const options = { method: "POST", body, credentials: "include", signal: AbortSignal.timeout(UNANSWERED) };
  const response = await fetch(address, /** @type {RequestInit} */ (options)).catch(() => undefined);
  return response && { status: response.status, error: (await response.json().catch(() => ({}))).error };
}

const page = document.getElementById("postroom-live");
const since = document.querySelector("script[data-postroom-live]")?.getAttribute("data-postroom-live");
if (page || since !== undefined) {
  // When all scripts of the page are there to listen.
  const start = async () => {
    const live = page ? connect(JSON.parse(page.textContent ?? "")) : await join({ since: since ?? "" });
    Object.assign(globalThis, { live });
  };
  if (document.readyState === "complete") start();
  else document.addEventListener("DOMContentLoaded", start);
}
