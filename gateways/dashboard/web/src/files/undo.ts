// Deletions, moves and restores of several names, each with the way to take it back.

import { Failure, failure, send } from "../api/request";
import type { Instant } from "../api/types";
import type { Report } from "../ui/states";
import { count, counted } from "../words";
import { nameOf, parent } from "./paths";

/** A request takes at most 100 moves and 64 KiB, and a path can be long. */
export const MOVES_AT_ONCE = 20;

export interface Move {
  from: string;
  to: string;
}

/** A name as it was at an instant. Without an instant, it is the name's last deletion. */
export interface Former {
  path: string;
  at: Instant | null;
  /** The name has a newer version now. */
  replaced?: boolean;
}

export const inWords = (paths: string[]) => (paths.length === 1 && paths[0] ? nameOf(paths[0]) : counted(paths.length, "item"));

/** Throws the first of the reasons, if there is one. */
export function checkRefusals([first, ...others]: string[]) {
  if (first) throw new Failure(others.length > 0 ? `${first}. ${count(others.length)} more failed` : first, "refused");
}

/** Returns the highest path that a restore has brought back. `parents` directories above `path` came back with it. */
export const restoredTop = (path: string, parents: number): string => (parents > 0 ? restoredTop(parent(path), parents - 1) : path);

/** Restores the names one by one. Returns those whose restore can be undone, and the refusals. */
export async function restoreAll(names: Former[]) {
  const restored: Former[] = [];
  const refusals: string[] = [];
  for (const name of names) {
    const { path, at, replaced } = name;
    try {
      const { refused, existed, parents } = await send("post", "/files/restore", { body: { path, at, replace: replaced } });
      refusals.push(...refused);
      if (replaced || !existed) restored.push({ path: restoredTop(path, parents), at, replaced: existed });
    } catch (error) {
      const { code, message } = failure(error);
      if (code === "unreachable" || code === "unavailable") throw error;
      // The name may have come back with a directory above it.
      if (code !== "exists" || !restored.some((above) => path.startsWith(`${above.path}/`))) refusals.push(message);
    }
  }
  return { restored, refusals };
}

export const undoDeletion = (paths: string[]) => async (): Promise<Report> => {
  checkRefusals((await restoreAll(paths.map((path) => ({ path, at: null })))).refusals);
  return `Restored ${inWords(paths)}.`;
};

export const undoMoves = (moves: Move[]) => async (): Promise<Report> => {
  const back = moves.map(({ from, to }) => ({ from: to, to: from }));
  const refusals: string[] = [];
  for (let start = 0; start < back.length; start += MOVES_AT_ONCE) {
    const { refused } = await send("post", "/files/move", { body: { moves: back.slice(start, start + MOVES_AT_ONCE) } });
    refusals.push(...refused.map(({ error }) => error));
  }
  checkRefusals(refusals);
  return `Moved ${inWords(back.map(({ to }) => to))} back.`;
};

/** Deletes the restored names again, or brings back the versions that they have replaced. */
export const undoRestore = (names: Former[]) => async (): Promise<Report> => {
  for (const { path, replaced } of names.toReversed()) {
    if (replaced) await send("post", "/files/restore", { body: { path, replace: true } });
    else await send("delete", "/files", { query: { path, recursive: true } });
  }
  return `Undid the restore of ${inWords(names.map(({ path }) => path))}.`;
};
