// Push notifications in this browser. Import it on every page of people who are signed in:
//
//   import { state, turnOn, turnOff, close } from "/push/push.js";

const SERVER = new URL("./", import.meta.url);
const OWNER = "postroom-push"; // in localStorage: the user who has turned it on here

const supported = "serviceWorker" in navigator && "PushManager" in window && "Notification" in window;

// "on", "off", "blocked" (the user has refused, which only the browser's settings can change) or "unsupported".
export async function state() {
  if (!supported) return "unsupported";
  if (Notification.permission === "denied") return "blocked";
  if (!(await subscription())) await renewal; // it may be subscribing again for a user who has returned
  return (await subscription()) && localStorage.getItem(OWNER) === (await ask()).user ? "on" : "off";
}

// Asks the user for permission, so call it when a button is clicked. Returns the new state.
export async function turnOn() {
  if (supported && (await Notification.requestPermission()) === "granted") await register(await ask());
  return state();
}

// Ends notifications in this browser only. Returns the new state.
export async function turnOff() {
  const old = await subscription();
  if (old) {
    await send("DELETE", old, await ask());
    await old.unsubscribe();
  }
  localStorage.removeItem(OWNER);
  return state();
}

// Closes the notifications with this tag in this browser, for example because the user has read the message.
export async function close(tag) {
  const found = (await (await registration())?.getNotifications({ tag })) ?? [];
  found.forEach((each) => each.close());
}

async function registration() {
  const found = supported && (await navigator.serviceWorker.getRegistration(SERVER));
  return found && found.scope === SERVER.href ? found : undefined; // or it is another service worker of the site
}

async function subscription() {
  return (await registration())?.pushManager.getSubscription();
}

async function register(server) {
  const { pushManager } = await started(await navigator.serviceWorker.register(new URL("worker.js", SERVER)));
  const old = await pushManager.getSubscription();
  if (old && !isFor(old, server.key)) {
    await send("DELETE", old, server);
    await old.unsubscribe();
  }
  const options = { userVisibleOnly: true, applicationServerKey: server.key };
  await send("POST", await pushManager.subscribe(options), server);
  localStorage.setItem(OWNER, server.user);
}

// A subscription needs a service worker that is active.
async function started(registration) {
  const worker = registration.installing ?? registration.waiting;
  if (!registration.active && worker) {
    await new Promise((resolve) => {
      worker.addEventListener("statechange", () => worker.state === "activated" && resolve());
    });
  }
  return registration;
}

// Whether the server's key is still the one with which the browser has subscribed.
function isFor(subscription, key) {
  const bytes = new Uint8Array(subscription.options.applicationServerKey);
  return btoa(String.fromCharCode(...bytes)).replace(/\+/g, "-").replace(/\//g, "_").replace(/=/g, "") === key;
}

async function ask() {
  const response = await fetch(SERVER);
  if (!response.ok) throw new Error(`${SERVER.pathname} answered ${response.status}: is somebody signed in?`);
  return response.json();
}

async function send(method, subscription, server) {
  const headers = { "Content-Type": "application/json", "X-CSRFToken": server.token };
  const response = await fetch(SERVER, { method, headers, body: JSON.stringify(subscription) });
  if (!response.ok) throw new Error(`${method} ${SERVER.pathname} answered ${response.status}: ${await response.text()}`);
}

// Once a day, and after the user has signed in again, the browser registers again. Subscriptions can change.
async function renew() {
  if (!supported || Notification.permission !== "granted" || !localStorage.getItem(OWNER)) return;
  const server = await ask();
  const current = await subscription();
  if (server.user !== localStorage.getItem(OWNER)) {
    // If the previous user's session cookie was gone, the server cannot know that this is the same browser.
    await current?.unsubscribe();
  } else if (server.renew || !current || !isFor(current, server.key)) {
    await register(server);
  }
}

const renewal = renew().catch((error) => console.warn("push notifications:", error));
