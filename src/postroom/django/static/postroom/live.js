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
 * user has signed out, so the page is reloaded, or fetches its data again. A page that answered a POST is never reloaded:
 * its state becomes "stale". While another user is logged in, a page that was not reloaded is "logged out": it neither
 * receives nor publishes as that user, unless it calls live.renew().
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
 * calls live = await join({ scope, since, headers, signal }). live.d.ts describes the options.
 *
 * Each connection has a grant of its own: a token for its audiences, which it renews before the token's lease ends.
 *
 * @typedef {import("./live.js").ConnectOptions & { token?: string, lease?: number, method?: string, tag?: HTMLElement }} Options
 *   `lease` is the seconds for which `token` is valid, `method` that of the request which the page answered, and `tag` the
 *   element that connects the page
 * @typedef {{ id: string, event?: unknown, events?: { id: string, event: unknown }[], reload?: true }} Message
 * @typedef {import("./live.js").State} State
 * @typedef {{ token?: string, headers?: Options["headers"] }} Credentials what a request to the live server carries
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
const LONGEST_REFUSED = 30_000; // ms between requests for a token while the user is logged out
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
const GRANT = "application/vnd.postroom.grant+json";
const SLOTS = 3; // requests that connections with a scope may keep open, of the six that HTTP/1.1 gives a browser
const TAG = "#postroom-live, script[data-postroom-live]";

/** The token is not valid. With status 410 it was revoked: what the user may see has changed. */
class Unauthorized extends Error {
  /** @param {number} status */
  constructor(status) {
    super();
    this.revoked = status === 410;
  }
}

/**
 * Connects, by default to the live events that are mounted where this script is. Waits until the user is logged in.
 *
 * @param {import("./live.js").JoinOptions} options
 * @returns {Promise<import("./live.js").Live>}
 */
export function join({ renew = new URL("token", import.meta.url).href, ...options } = {}) {
  const { signal } = options;
  return new Promise((resolve, reject) => {
    signal?.throwIfAborted();
    const aborted = () => reject(signal?.reason);
    signal?.addEventListener("abort", aborted);
    const live = open({ ...options, renew }, () => {
      signal?.removeEventListener("abort", aborted);
      resolve(live);
    });
  });
}

/** @param {Options} options */
export function connect(options) {
  if (options.url === undefined && !options.renew) throw new TypeError("connect() needs the option url or renew");
  return open(options, () => {});
}

/** @param {Options} options @param {() => void} granted is called after each new token */
function open(options, granted) {
  const { headers, signal, target = document } = options;
  let { token, lease, rights, user = "", since: position = "" } = options;
  const scope = Object.entries(options.scope ?? {}).map(([name, value]) => [name, String(value)]);
  const scoped = scope.length > 0;
  const renew = options.renew ? new URL(options.renew, document.baseURI) : undefined;
  if (scoped) renew?.searchParams.set("scope", JSON.stringify(Object.fromEntries(scope)));
  if (headers) renew?.searchParams.set("repeats_headers", "");
  let mounted = false; // the application serves the events itself, and checks the login at each request
  let address = options.url === undefined ? "" : serverAddress(options.url, location);
  const followsGrants = Boolean(renew && (!address || options.tag)); // an address that a script has chosen stays
  let hasUser = options.user !== undefined; // otherwise the next grant says whose page this is
  let needsToken = !address || (scoped && !token);
  let switching = false; // the connection was ended only to continue with a new token
  let refusals = 0; // of a token, in a row
  let renewals = Promise.resolve(false); // the latest request for a token
  /** @type {Promise<Answer | undefined> | undefined} */
  let unanswered; // the latest event that was published over the WebSocket
  let renewalTimer = 0;
  let reloadTimer = 0;
  const running = new AbortController();
  const stopped = () => running.signal.aborted;
  let first = rank(options.transport);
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
    !stopped() && target.dispatchEvent(new CustomEvent(`live:${name}`, { detail, cancelable: name !== "event" }));

  /** @param {State} now */
  const change = (now) => {
    if (state === now) return;
    tell("state", (state = now));
    if (now === "connected") publisher.goOn();
    else tabs.share({ state }); // a message says that it is connected again
  };

  /** @returns {Credentials} */
  const credentials = () => ({ token, headers: mounted ? headers : undefined });

  /** Sends an event, and returns the answer; nothing if the connection is lost. @param {string} text */
  const ask = async (text) => {
    if (needsToken) return undefined;
    if (socket?.readyState !== 1) return post(address, credentials(), text); // it is not open
    const late = setTimeout(() => connection.abort(), UNANSWERED);
    unanswered = new Promise((resolve) => {
      answered = resolve;
      /** @type {WebSocket} */ (socket).send(text);
    });
    const answer = await unanswered;
    clearTimeout(late);
    return answer;
  };
  const newPublisher = () => publishing(user, ask, (published) => tell("publish", published));
  let publisher = newPublisher();

  const stop = () => {
    running.abort();
    clearTimeout(renewalTimer);
    tabs.leave();
    interrupt();
  };

  const close = () => {
    stop();
    publisher.close();
    clearTimeout(reloadTimer);
    signal?.removeEventListener("abort", close);
  };

  /** Stops a page that is out of date. What it publishes from now on is stored, and sent by the next page. */
  const becomeStale = () => {
    tabs.leave();
    needsToken = true;
    change("stale");
    stop();
  };

  /** Has the page reloaded unless it answered a POST, and returns whether it will be. */
  const reload = () => {
    if (stopped() || (optionsOf(currentTag()).method ?? "GET").toUpperCase() !== "GET") return false;
    reloadTimer ||= scheduleReload(() => (reloadTimer = 0));
    return true;
  };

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
      if (tell("reload", undefined) && !reload()) becomeStale();
    }
    // For the back button, htmx and Turbo keep a copy of the page, which already shows the events up to here.
    if (options.tag && !stopped() && !reloadTimer) options.tag.dataset.position = position;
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
  const tabs = sharing(() => JSON.stringify([address, renew, rights, user, GRANT]), accept, change, interrupt);

  /** @param {number} ms */
  const rest = (ms) =>
    new Promise((resolve) => {
      const timer = setTimeout(resolve, stopped() ? 0 : ms);
      wake = () => (clearTimeout(timer), resolve(undefined));
    });

  const logOut = () => {
    needsToken = true;
    clearTimeout(renewalTimer);
    tabs.leave();
    connection.abort();
    change("logged out");
    // One refusal proves little: a bearer token is being refreshed, or the session's new cookie is on its way.
    if ((++refusals > 1 || !renew) && revoked) {
      revoked = false;
      if (tell("revoked", undefined)) reload();
    }
  };

  /** Continues with a new grant, unless the page was made for another user or for other rights. @param {Options} grant */
  const adopt = (grant) => {
    const changed = rights === undefined ? revoked : rights !== grant.rights;
    const foreign = hasUser && grant.user !== undefined && grant.user !== String(user);
    revoked = false;
    if (foreign) logOut();
    if (changed) {
      tabs.leave();
      connection.abort();
      if (tell("revoked", undefined)) (reload(), becomeStale());
      if (stopped()) return;
    }
    if (rights !== undefined || !address) rights = grant.rights;
    if (foreign) return;
    const named = followsGrants && grant.url && renew ? serverAddress(grant.url, renew) : address;
    if (named !== address) {
      tabs.leave();
      address = named;
      transport = first = rank(options.transport ?? grant.transport);
      position ||= grant.since ?? "";
    }
    token = grant.token;
    mounted = rank(grant.transport) > 0;
    lease = grant.lease ?? lease;
    needsToken = false;
    refusals = 0;
    renewAfter(0.6);
    hasUser ||= grant.user !== undefined;
    if (grant.user !== undefined && grant.user !== user) {
      user = grant.user;
      publisher.close();
      publisher = newPublisher();
      publisher.askAgain();
    }
    granted();
  };

  /** Asks for a token after any request that is under way, and returns whether the application has decided. */
  const refresh = () =>
    (renewals = renewals.then(async () => {
      if (stopped()) return false;
      const grant = renew ? await askForGrant(renew, headers, !address) : null;
      // A view that only sets the cookie gives no token, and has ignored the scope.
      if (stopped() || grant === undefined || (grant && scoped && !grant.token)) return false;
      if (grant) adopt(grant);
      else logOut();
      return true;
    }));

  /** Replaces the token. The connection goes on meanwhile, and also if the application does not answer. */
  const renewNow = async () => {
    if (!(await refresh())) return renewAfter(0);
    for (let awaited; awaited !== unanswered; ) await (awaited = unanswered); // or it would be published twice
    switching = true;
    interrupt();
  };

  /** @param {number} part of the lease; browsers may delay a hidden tab's timers by a minute */
  const renewAfter = (part) => {
    clearTimeout(renewalTimer);
    if (!lease || stopped() || needsToken) return;
    renewalTimer = setTimeout(renewNow, 1000 * Math.max(1, lease * (part + 0.15 * Math.random())));
  };

  const run = async () => {
    while (!stopped()) {
      if (needsToken && renew && !refusals) await refresh();
      if (needsToken) {
        if (!refusals) change("connecting");
        await rest(refusals ? 1000 + backoff(refusals, LONGEST_REFUSED - 1000) : backoff(++failures));
        if (!renew) needsToken = false; // the cookie may be new
        else if (needsToken && refusals && !(await refresh())) refusals++;
        continue;
      }
      if (stopped()) return;
      switching = false;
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
        const waits = leads && (!transport || !scoped || (await takeSlot(address, connection.signal)));
        const at = new URL(address);
        if (!waits || (transport === 2 && state !== "connected")) at.searchParams.set("now", ""); // answered at once
        if (position) at.searchParams.set("since", position);
        const chosen = waits ? transport : 2;
        const alive = watchdog(() => connection.abort(), OPENS[chosen]);
        const listen = (/** @type {Message | Answer} */ message) => {
          heard = true;
          alive.heard();
          if (!("status" in message)) tabs.received({ since: position, message });
          receive(message);
        };
        let pause;
        try {
          pause = await TRANSPORTS[chosen](at, credentials(), connection.signal, listen, (opened) => (socket = opened));
        } finally {
          alive.stop();
          connection.abort(); // or a stream that cannot be read stays open
        }
        if (!waits || (first === 2 && !options.transport)) pause ||= PAUSE; // the application's CORS rules may hide the server's
        if (leads && pause) await rest(Number(pause));
        if (chosen === 2) continue; // a poll ends with its answer
        if (first === 1 && heard && Date.now() - began > LASTED) continue;
      } catch (error) {
        if (error instanceof Unauthorized) {
          if (error.revoked) tabs.revoke();
          revoked ||= error.revoked;
          needsToken = true;
          answered();
          if (!renew) logOut();
          else if (failures++ > 0) (change("connecting"), await rest(backoff(failures)));
        }
      } finally {
        answered();
      }
      if (switching || needsToken) continue;
      if (transport && leads && tabs.follows()) continue; // another tab has taken over
      change("connecting");
      // Some networks let no WebSocket through, and some no stream. One that has worked will work again.
      if (!heard && ++failures % 2 === 0 && leads && navigator.onLine) {
        transport = (transport + 1) % TRANSPORTS.length || first;
        fallbackSince = Date.now();
        if (transport === first && followsGrants) renewNow(); // nothing works here, so the server may have moved
      }
      await rest(backoff(failures));
    }
  };

  // After sleep, or when the network is back: at once. What was connected may be dead without having noticed.
  const whileRunning = { signal: running.signal };
  const shown = () => document.visibilityState === "visible" && (tabs.take(), wake());
  addEventListener("online", interrupt, whileRunning);
  addEventListener("offline", () => connection.abort(), whileRunning);
  addEventListener("pageshow", (event) => event.persisted && interrupt(), whileRunning);
  document.addEventListener("visibilitychange", shown, whileRunning);
  addEventListener("pagehide", () => tabs.leave(), whileRunning);
  signal?.addEventListener("abort", close);
  if (signal?.aborted) close();

  change("connecting");
  publisher.askAgain();
  renewAfter(0.6);
  run();
  return /** @type {import("./live.js").Live} */ ({
    publish: (queue, payload, id) => publisher.publish(queue, payload, id),
    forget: (id) => publisher.forget(id),
    renew() {
      renewals = renewals.then(() => (hasUser = false)); // the application knows that the user may have changed
      return renewNow();
    },
    close,
  });
}

/** Returns a transport's index in TRANSPORTS. @param {Options["transport"]} name */
const rank = (name) => (name === "poll" ? 2 : name === "stream" ? 1 : 0);

/** Returns the ms until the next attempt. @param {number} failures */
const backoff = (failures, longest = LONGEST_PAUSE) => Math.random() * Math.min(longest, 500 * 2 ** failures);

/** Returns where to connect. @param {string} url @param {URL | Location} base */
function serverAddress(url, base) {
  return new URL(url.startsWith(":") ? `//${base.hostname}${url}` : url, base.href).href;
}

/**
 * Returns whether a request may stay open until `signal` is aborted. Tabs with different scopes cannot share one, and six
 * of them would keep every other page of the host from loading.
 *
 * @param {string} address @param {AbortSignal} signal
 */
async function takeSlot(address, signal) {
  const { origin } = new URL(address);
  const [page] = /** @type {PerformanceNavigationTiming[]} */ (performance.getEntriesByType("navigation"));
  if (origin === location.origin && /^h[23]/.test(page?.nextHopProtocol)) return true;
  for (let slot = 0; navigator.locks && slot < SLOTS; slot++) {
    const taken = await new Promise((resolve) => {
      const hold = (/** @type {Lock | null} */ lock) => {
        resolve(lock);
        return lock && !signal.aborted && new Promise((release) => signal.addEventListener("abort", release));
      };
      navigator.locks.request(`postroom ${origin} ${slot}`, { ifAvailable: true }, hold).catch(() => resolve(null));
    });
    if (taken) return true;
  }
  return false;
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
 * @param {() => string} name the same for all tabs that may share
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
        channel = new BroadcastChannel(`postroom ${name()}`);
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

    /** The token was revoked. The server cannot tell the tabs that follow this one. */
    revoke() {
      if (!revoked) channel?.postMessage({ revoked: true });
      revoked = false;
    },
  };
}

/**
 * The ids of the stored events that an open connection of this page takes care of. A page may load this module from two
 * addresses, so all copies share the set.
 *
 * @type {Set<string>}
 */
const owned = (/** @type {any} */ (globalThis)[Symbol.for("postroom.owned")] ??= new Set());

/**
 * What this connection has published and is not done yet.
 * Events are sent one after the other, so they keep their order.
 *
 * @param {string} user @param {(text: string) => Promise<Answer | undefined>} ask @param {(published: Published) => void} tell
 */
function publishing(user, ask, tell) {
  /** @returns {Published[]} */
  const stored = () =>
    JSON.parse(sessionStorage.getItem(STORED) ?? "[]").filter((/** @type {Published} */ each) => each.user === user);
  let ours = stored().filter(({ id }) => !owned.has(id));
  for (const { id } of ours) owned.add(id);
  let closed = false;
  let sending = false;
  let goOn = () => {}; // ends the pause before the next attempt

  /** @param {Published[]} dropped */
  const save = (...dropped) => {
    const ids = new Set([...ours, ...dropped].map(({ id }) => id));
    try {
      sessionStorage.setItem(STORED, JSON.stringify([...stored().filter(({ id }) => !ids.has(id)), ...ours]));
    } catch {
      console.warn("The browser's storage is full: unsent events are lost if this page is closed or reloaded.");
    }
  };

  /** @param {Published} published */
  const drop = (published) => {
    ours = ours.filter((each) => each !== published);
    owned.delete(published.id);
    save(published);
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
      if (closed) break;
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
      if (closed) throw new Error("this connection is closed: join again to publish");
      if (!user) throw new Error("only users who are logged in can publish");
      ours = ours.filter((each) => each.id !== id);
      owned.add(id);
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

    /** Leaves what is not done yet to the user's next connection in this tab. */
    close() {
      closed = true;
      for (const { id } of ours.splice(0)) owned.delete(id);
      goOn();
    },
  };
}

function random() {
  return [...crypto.getRandomValues(new BigUint64Array(2))].map((number) => number.toString(36)).join("-");
}

/**
 * Loads the page again, but not twice in 30 seconds: the application may not reach the broker at present. Returns the timer.
 *
 * @param {() => void} due is called before that; the user may still choose to stay
 */
function scheduleReload(due) {
  const earliest = Number(sessionStorage.getItem("postroom-live")) + 30_000;
  const at = Math.max(Date.now(), earliest);
  sessionStorage.setItem("postroom-live", String(at));
  return setTimeout(() => {
    due();
    history.replaceState(history.state, "", location.href); // drops the form's data if the page has not declared its POST
    location.reload();
  }, at - Date.now());
}

/**
 * Returns a new grant, null if the application refuses it, and undefined if the application cannot answer now.
 *
 * @param {URL} address @param {Options["headers"]} ownHeaders @param {boolean} joining the answer must name the live server
 * @returns {Promise<Options | null | undefined>}
 */
async function askForGrant(address, ownHeaders, joining) {
  try {
    const signal = AbortSignal.timeout(SILENT);
    const headers = await headersOf({ headers: ownHeaders }, signal);
    headers.append("Accept", `${GRANT}, */*`);
    const response = await fetch(address, { headers, signal, credentials: "include", cache: "no-store", redirect: "manual" });
    if (!response.ok) return response.status >= 500 || [408, 429].includes(response.status) ? undefined : null;
    if (response.headers.get("Content-Type")?.startsWith(GRANT)) return await response.json();
    // The application's own view has set the cookie.
    return joining ? undefined : { rights: await response.text() };
  } catch (error) {
    console.warn(`No token for live events came from ${address}. Trying again.`, error);
    return undefined;
  }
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
 * @param {URL} address @param {Credentials} credentials @param {AbortSignal} signal
 * @param {(message: Message | Answer) => void} receive
 * @param {(socket: WebSocket) => void} opened
 */
function overWebSocket(address, { token }, signal, receive, opened) {
  const at = new URL(address);
  at.protocol = at.protocol.replace("http", "ws");
  return new Promise((resolve, reject) => {
    const socket = new WebSocket(at, token ? ["postroom", token] : []);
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

/**
 * @param {URL} address @param {Credentials} credentials @param {AbortSignal} signal
 * @param {(message: Message) => void} receive
 */
async function overStream(address, credentials, signal, receive) {
  const response = await ask(address, credentials, signal, "text/event-stream");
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
 * @param {URL} address @param {Credentials} credentials @param {AbortSignal} signal
 * @param {(message: Message) => void} receive
 */
async function overPolling(address, credentials, signal, receive) {
  const response = await ask(address, credentials, signal, "application/json");
  receive(await response.json());
  return 1000 * Number(response.headers.get("Postroom-Pause"));
}

/** @param {URL} address @param {Credentials} credentials @param {AbortSignal} signal @param {string} accept */
async function ask(address, credentials, signal, accept) {
  const headers = await headersOf(credentials, signal);
  headers.set("Accept", accept);
  const response = await fetch(address, { signal, headers, credentials: "include", cache: "no-store" });
  if (response.status === 401 || response.status === 410) throw new Unauthorized(response.status);
  if (!response.ok) throw new Error(`the live server answered ${response.status}`);
  return response;
}

/** @param {Credentials} credentials @param {AbortSignal} signal ends the wait for the application's headers */
async function headersOf({ token, headers: ownHeaders }, signal) {
  const late = new Promise((_, reject) => signal.addEventListener("abort", () => reject(signal.reason)));
  const headers = new Headers(await Promise.race([late, (async () => ownHeaders?.())()]));
  if (token) headers.set("Postroom-Token", token);
  return headers;
}

/**
 * Publishes an event where there is no WebSocket.
 *
 * @param {string} address @param {Credentials} credentials @param {string} body @returns {Promise<Answer | undefined>}
 */
async function post(address, credentials, body) {
  const signal = AbortSignal.timeout(UNANSWERED);
  const response = await headersOf(credentials, signal)
    .then((headers) => fetch(address, { method: "POST", body, headers, credentials: "include", signal }))
    .catch(() => undefined);
  return response && { status: response.status, error: (await response.json().catch(() => ({}))).error };
}

/** Returns the element that connects the page. Turbo keeps those of earlier pages if they are in the head. */
const currentTag = () => /** @type {HTMLElement | undefined} */ ([...document.querySelectorAll(TAG)].at(-1));

/** @param {HTMLElement | undefined} tag @returns {Options} */
function optionsOf(tag) {
  if (!tag) return {};
  const { postroomLive: since, scope, method } = tag.dataset;
  return since === undefined ? JSON.parse(tag.textContent ?? "") : { since, method, scope: JSON.parse(scope || "{}") };
}

/** Connects the page's tag, and starts again from its position whenever htmx, Turbo or the like bring another page. */
function followTag() {
  /** @type {HTMLElement | undefined} */
  let tag;
  let content = "{}";
  let page = new AbortController();

  const update = () => {
    const found = currentTag();
    const options = optionsOf(found);
    if (found === tag && JSON.stringify(options) === content) return;
    if (found === tag) delete tag?.dataset.position; // it was morphed into another page's tag
    // The back button of Turbo restores a script of the head only if it is missing there.
    else if (tag?.parentNode === document.head && found?.parentNode === document.head) tag.remove();
    [tag, content] = [found, JSON.stringify(options)];
    Object.assign(options, { tag, since: tag?.dataset.position ?? options.since });
    page.abort();
    const { signal } = (page = new AbortController());
    const expose = (/** @type {unknown} */ live) => signal.aborted || Object.assign(globalThis, { live });
    expose(undefined);
    if (options.url) expose(connect({ ...options, signal }));
    else if (tag) join({ ...options, signal }).then(expose, (error) => signal.aborted || reportError(error));
  };

  /** @param {Node} node */
  const hasTag = (node) => node instanceof Element && (node.matches(TAG) || node.querySelector(TAG));
  /** @param {MutationRecord} record */
  const concernsTag = ({ target, addedNodes }) => tag?.contains(target) || [...addedNodes].some(hasTag);
  const attributeFilter = ["data-postroom-live", "data-scope"]; // morphing changes the element in place
  new MutationObserver((records) => {
    if (tag?.isConnected === false || records.some(concernsTag)) update();
  }).observe(document, { subtree: true, childList: true, characterData: true, attributeFilter });
  update();
}

// After a deploy, a navigation can load this module a second time under another name.
const FOLLOWED = Symbol.for("postroom.live");
if (globalThis.document && !(FOLLOWED in document)) {
  Object.assign(document, { [FOLLOWED]: true });
  // Waits until all scripts of the page are there to listen. A dynamic import may come after DOMContentLoaded.
  new Promise((resolve) => {
    if (document.readyState === "complete") resolve(undefined);
    document.addEventListener("DOMContentLoaded", resolve);
    addEventListener("load", resolve);
  }).then(followTag);
}
