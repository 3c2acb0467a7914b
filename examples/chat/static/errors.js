// Reports errors of this page to /errors/, as Sentry's libraries do. A site with a bundler uses @sentry/browser instead.

const ADDRESS = "/errors/api/1/envelope/?sentry_key=chat";
let left = 10; // a broken page must not send reports for ever

function report(error) {
  if (left-- <= 0) return;
  const event = {
    event_id: Array.from(crypto.getRandomValues(new Uint8Array(16)), (byte) => byte.toString(16).padStart(2, "0")).join(""),
    platform: "javascript",
    request: { url: location.href, headers: { "User-Agent": navigator.userAgent } },
    exception: {
      values: [{ type: error instanceof Error ? error.name : "Error", value: describe(error), stacktrace: { frames: frames(String(error?.stack ?? "")) } }],
    },
  };
  const envelope = ["{}", JSON.stringify({ type: "event" }), JSON.stringify(event)].join("\n");
  fetch(ADDRESS, { method: "POST", body: envelope, keepalive: true }).catch(() => {});
}

// A promise can be rejected with any value, and the text of an object is only "[object Object]".
function describe(error) {
  if (error instanceof Error || error instanceof ErrorEvent) return error.message;
  if (typeof error !== "object") return String(error);
  if (error instanceof Event) return `${error.constructor.name} "${error.type}"`;
  try {
    return JSON.stringify(error);
  } catch {
    return `An object with the keys ${Object.keys(error).join(", ")}`; // it has a cycle or a BigInt
  }
}

// "at send (http://…/chat.js:7:3)" in Chromium, "send@http://…/chat.js:7:3" in Firefox and Safari. The last call is last.
function frames(stack) {
  const found = stack.matchAll(/^\s*(?:at )?(?:async )?([^\n(@]*?)[ @]?\(?(https?:[^\s()]+?):(\d+):(\d+)\)?$/gm);
  return Array.from(found, ([, name, file, line, column]) => (
    { function: name || "?", filename: file, lineno: Number(line), colno: Number(column), in_app: true }
  )).reverse();
}

addEventListener("error", (event) => report(event.error ?? event));
addEventListener("unhandledrejection", (event) => report(event.reason));
