// A page of a directory, together with the query that it answers.

import { get } from "../api/request";
import type { Instant, Reply } from "../api/types";
import { escaped } from "./paths";

export const PAGE_MAX = 1000;
export const SORTS = ["name", "modified", "size"] as const;

export interface Query {
  path: string;
  at?: Instant;
  prefix: string;
  deleted: boolean;
  sort: (typeof SORTS)[number];
  descending: boolean;
}

export type Page = Reply<"/files"> & { query: Query };

export async function loadPage(query: Query, limit: number, after?: string): Promise<Page> {
  return { ...(await get("/files", { ...query, prefix: escaped(query.prefix), after, limit })), query };
}
