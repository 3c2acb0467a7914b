// A double click sends a form once. The server recognises other repeats (accounts/once.py), but not one that follows
// the answer to a sign-in, which changes the CSRF token.
document.addEventListener("click", (event) => {
  if (event.detail > 1 && event.target.closest("form[method=post] button")) event.preventDefault();
});

// A sign-in in another tab changes the CSRF cookie, and the server then refuses the tokens of this page.
const TOKENS = "[name=csrfmiddlewaretoken]";
const csrfCookie = () => document.cookie.match(/(?:^|; )chat_csrf=(\w+)/)?.[1];
let knownCookie = csrfCookie();

// Gets new tokens if the cookie has changed. A page of another user keeps its old ones, so that it cannot act for this one.
export async function renewTokens() {
  const cookie = csrfCookie();
  if (cookie === knownCookie) return;
  let fresh;
  try {
    const response = await fetch(location.href, { signal: AbortSignal.timeout(10_000) });
    fresh = new DOMParser().parseFromString(await response.text(), "text/html");
  } catch {
    return; // the next request tries again
  }
  const token = fresh.querySelector(TOKENS)?.value;
  const user = document.body.dataset.signedIn;
  if (!token || (user && user !== fresh.body.dataset.signedIn)) return;
  for (const field of document.querySelectorAll(TOKENS)) field.value = token;
  knownCookie = cookie;
}

let resubmitting = false;
document.addEventListener("submit", async (event) => {
  const { target: form, submitter } = event;
  if (resubmitting || event.defaultPrevented || form.method !== "post" || csrfCookie() === knownCookie) return;
  event.preventDefault();
  await renewTokens();
  resubmitting = true;
  try {
    form.requestSubmit(submitter);
  } finally {
    resubmitting = false;
  }
});
