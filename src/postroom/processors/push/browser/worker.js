// The service worker: it shows notifications, also while no page of the site is open. It controls no pages, so it does
// not disturb another service worker of the site.

const SITE = "/"; // the server writes the site's path here

self.addEventListener("install", () => self.skipWaiting());

// Pushes are shown one at a time. Chromium forgets a notification if the list is read while it is being shown.
let showing = Promise.resolve();
self.addEventListener("push", (event) => {
  showing = showing.catch(() => {}).then(() => show(event.data.json()));
  event.waitUntil(showing);
});

// A notification replaces an older one with the same tag. If it comes twice, or after a newer one, nothing changes.
// Browsers want us to show something in any case, so we show the one that is there again, silently.
async function show({ title, body, url, tag, sent, badge, data }) {
  const [before] = await self.registration.getNotifications({ tag });
  const isOld = before !== undefined && before.data.sent >= sent;
  const shown = isOld ? before : { title, body, data: { url, sent, data } };
  await self.registration.showNotification(shown.title, {
    body: shown.body,
    data: shown.data,
    tag,
    timestamp: shown.data.sent * 1000,
    renotify: before !== undefined && !isOld,
  });
  if (badge !== undefined && !isOld) await self.navigator.setAppBadge?.(badge);
}

// The browser has another subscription from now on. So the old one gets nothing any more.
self.addEventListener("pushsubscriptionchange", (event) => event.waitUntil(renew(event.newSubscription)));

async function renew(subscription) {
  const response = await fetch("./");
  const server = response.ok && (await response.json());
  if (!server.registered) return; // nobody is signed in who has turned it on here
  const options = { userVisibleOnly: true, applicationServerKey: server.key };
  const body = JSON.stringify(subscription ?? (await self.registration.pushManager.subscribe(options)));
  const headers = { "Content-Type": "application/json", "X-CSRFToken": server.token };
  const answer = await fetch("./", { method: "POST", headers, body });
  if (!answer.ok) throw new Error(`the new subscription was not registered: ${answer.status}`);
}

self.addEventListener("notificationclick", (event) => {
  event.notification.close();
  event.waitUntil(open(new URL(event.notification.data.url || SITE, self.location.origin).href));
});

// If the page is open already, it comes to the front. What follows a # does not count.
async function open(url) {
  const pages = await self.clients.matchAll({ type: "window", includeUncontrolled: true });
  const page = pages.find((each) => each.url.split("#")[0] === url.split("#")[0]);
  await (page ? page.focus() : self.clients.openWindow(url));
}
