/** TypeScript declarations for live.js. */

/** A page is "stale" if it is out of date and was not reloaded. It receives no more events. */
export type State = "connecting" | "connected" | "logged out" | "stale";

export interface JoinOptions {
  /** The address that issues tokens. For `join`, the default is "token" beside live.js, as with `mount_live`. */
  renew?: string;
  /** What this page or component shows. The application's audience function gets the values as strings. */
  scope?: Record<string, string | number>;
  /** The position from before the page's data was read. */
  since?: string;
  /** Returns the headers for each request to `renew` and to `mount_live`, if the login is not in a cookie. */
  headers?: () => HeadersInit | Promise<HeadersInit>;
  /** Where events are dispatched. The default is the document. */
  target?: EventTarget;
  /** Closes the connection when it is aborted. */
  signal?: AbortSignal;
}

export interface ConnectOptions extends JoinOptions {
  /** The live server: "/live/", or ":8001/live/" for a port of the page's host. By default, `renew` is asked. */
  url?: string;
  /** What `renew` answers while the user's rights are the same. Without it, every revocation counts as a change. */
  rights?: string;
  /** The user's id, as in the token. Publishing needs it. */
  user?: string;
  /** The best transport that the server has. */
  transport?: "websocket" | "stream" | "poll";
}

export interface Published {
  id: string;
  queue: string;
  payload: unknown;
  user: string;
  state: "sending" | "accepted" | "done" | "failed";
  /** Why the event has failed, if the server or the worker says so. */
  reason: string;
}

export interface Live {
  /** Publishes an event, and returns its id. Pass the id of a failed event to try it again. */
  publish(queue: string, payload: unknown, id?: string): string;
  /** Gives up a failed event. */
  forget(id: string): void;
  /** Asks for a new token at once, after a login or a logout. Only this lets the connection pass to another user. */
  renew(): Promise<void>;
  /** Ends the connection. Nothing is dispatched afterwards. */
  close(): void;
}

/** Connects, and resolves once the user is logged in. Rejects if `signal` is aborted before that. */
export function join(options?: JoinOptions): Promise<Live>;

/** Connects, and returns at once. */
export function connect(options: ConnectOptions & ({ url: string } | { renew: string })): Live;

declare global {
  interface GlobalEventHandlersEventMap {
    "live:event": CustomEvent<any>;
    "live:state": CustomEvent<State>;
    "live:publish": CustomEvent<Published>;
    "live:reload": CustomEvent<null>;
    "live:revoked": CustomEvent<null>;
  }

  /** The connection of the page's tag. */
  var live: Live | undefined;
}
