// Keeps what {% event_progress %} shows up to date until the event has ended, as long as the page is visible.

import { updateChildren } from "./update.js";

const EVERY = 1000; // ms between two looks while it runs
const LONGEST_PAUSE = 10_000; // ms between two looks if it waits for long, or if the web server does not answer
const ENDED = ["done", "dead", "unknown"];

class EventProgress extends HTMLElement {
  #state = "";
  #pause = EVERY;
  #timer = 0;
  #latest = 0; // numbers the requests, so that a slow answer cannot replace a newer one
  #look = () => this.#refresh();

  connectedCallback() {
    document.addEventListener("visibilitychange", this.#look);
    this.#refresh();
  }

  disconnectedCallback() {
    document.removeEventListener("visibilitychange", this.#look);
    clearTimeout(this.#timer);
  }

  async #refresh() {
    clearTimeout(this.#timer);
    if (document.hidden || ENDED.includes(this.#state)) return;
    const request = ++this.#latest;
    try {
      const response = await fetch(`${this.dataset.url}&seen=${this.#state}`, { signal: AbortSignal.timeout(30_000) });
      if (response.status === 403) return; // signed out
      if (!response.ok) throw new Error(response.statusText);
      const { state, html } = await response.json();
      if (request !== this.#latest) return;
      const fresh = document.createElement("div");
      fresh.innerHTML = html;
      updateChildren(this, fresh);
      this.#pause = state === "running" || state !== this.#state ? EVERY : this.#pause * 1.2;
      this.#state = state;
    } catch {
      this.#pause *= 2;
    }
    this.#pause = Math.min(this.#pause, LONGEST_PAUSE);
    clearTimeout(this.#timer); // another look may have begun meanwhile
    if (this.isConnected) this.#timer = setTimeout(this.#look, this.#pause);
  }
}

customElements.define("postroom-progress", EventProgress);
