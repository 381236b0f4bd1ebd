// A page of a directory. In the past, it also tells names that were deleted later from those that got another version.

import { failure, get } from "../api/request";
import type { Entry, Instant } from "../api/types";
import { escaped } from "./paths";

export const PAGE_MAX = 1000;

export interface Query {
  path: string;
  at?: Instant;
  prefix: string;
  deleted: boolean;
}

/** `isTaken` says whether the name exists now. It is only set for names that died later, and only if that is known. */
export type Name = Entry & { isTaken?: boolean };

export interface Page {
  query: Query;
  entries: Name[];
  next: string | null;
}

const diedLater = (entry: Entry) => entry.died_at !== null && !entry.deleted;

export async function loadPage(query: Query, limit: number, after?: string): Promise<Page> {
  const range = { path: query.path, prefix: escaped(query.prefix), after };
  const { entries, next } = await get("/files", { ...query, ...range, limit });
  if (!entries.some(diedLater)) return { query, entries, next };
  const present = await get("/files", { ...range, limit: Math.min(2 * limit, PAGE_MAX) }).catch((error) =>
    failure(error).code === "not_found" ? { entries: [], next: null } : Promise.reject(error),
  );
  const living = new Set(present.entries.map((entry) => entry.path));
  // Both pages have the same order, so the present one covers all names up to the last that they share.
  const covered = present.next === null ? entries.length : entries.findLastIndex((entry) => living.has(entry.path));
  const names = entries.map((entry, i) => (diedLater(entry) && i <= covered ? { ...entry, isTaken: living.has(entry.path) } : entry));
  return { query, entries: names, next };
}
