// Requests to the API, typed by its description.

import { SECOND } from "../words";
import type { Body, Method, PathOf, Query, Reply } from "./types";

/** A server that is frozen never answers. Changes have no limit, since restoring a large tree takes long. */
const READ_TIMEOUT_MS = 30 * SECOND;
/** Other sites cannot send this header, so the server asks for it with each change. */
const OUR_HEADER = ["X-Eggs-Request", "1"] as const;

export class Failure extends Error {
  /** One of the API's codes, or "unreachable". */
  readonly code: string;

  constructor(message: string, code: string) {
    super(message);
    this.code = code;
  }
}

export const failure = (error: unknown) => (error instanceof Failure ? error : new Failure(String(error), "unknown"));

const unreachable = () => new Failure("the server is not responding", "unreachable");

/** Sends "ended" when the server no longer knows this browser. */
export const sessionEvents = new EventTarget();

function refusal(status: number, text: string): Failure {
  if (status === 401) sessionEvents.dispatchEvent(new Event("ended"));
  try {
    const { error, code } = JSON.parse(text);
    return new Failure(String(error), code ?? (status === 401 ? "login" : "unknown"));
  } catch {
    // A proxy answers with a page of its own.
    return new Failure(`the server answered with status ${status}`, "unknown");
  }
}

function address(path: string, query: unknown): string {
  const given = Object.entries(query ?? {}).filter(([, value]) => value !== undefined && value !== null && value !== "");
  return `/api/v1${path}${given.length ? `?${new URLSearchParams(given)}` : ""}`;
}

export const url = <P extends PathOf<"get">>(path: P, query?: Query<P>) => address(path, query);

/** The response if it is a success. Throws a `Failure` otherwise. */
export async function fetched(to: string, options: RequestInit): Promise<Response> {
  const response = await fetch(to, { cache: "no-store", ...options }).catch(() => Promise.reject(unreachable()));
  if (!response.ok) throw refusal(response.status, await response.text());
  return response;
}

export async function get<P extends PathOf<"get">>(path: P, query?: Query<P>, timeoutMs = READ_TIMEOUT_MS): Promise<Reply<P>> {
  return (await fetched(url(path, query), { signal: AbortSignal.timeout(timeoutMs) })).json();
}

export async function send<M extends Exclude<Method, "get">, P extends PathOf<M>>(
  method: M,
  path: P,
  { body, query }: { body?: Body<P, M>; query?: Query<P, M> } = {},
): Promise<Reply<P, M>> {
  const headers = new Headers([[...OUR_HEADER]]);
  if (body) headers.set("Content-Type", "application/json");
  return (await fetched(address(path, query), { method: method.toUpperCase(), headers, body: body && JSON.stringify(body) })).json();
}

/** Stores a file. It uses XMLHttpRequest because fetch reports no progress. */
export function upload(query: Query<"/files/content", "put">, file: Blob, onProgress: (bytes: number) => void, signal: AbortSignal) {
  return new Promise<void>((resolve, reject) => {
    const request = new XMLHttpRequest();
    request.open("PUT", address("/files/content", query));
    request.setRequestHeader(...OUR_HEADER);
    request.upload.onprogress = (event) => onProgress(event.loaded);
    request.onload = () => (request.status === 200 ? resolve() : reject(refusal(request.status, request.responseText)));
    request.onerror = () => reject(unreachable());
    request.onabort = () => reject(new Failure("cancelled", "cancelled"));
    signal.addEventListener("abort", () => request.abort());
    request.send(file);
  });
}
