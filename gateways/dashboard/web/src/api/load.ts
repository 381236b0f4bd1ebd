// Loads data for a component, and keeps it fresh.

import { useEffect, useRef, useState } from "preact/hooks";
import { SECOND } from "../words";
import { type Failure, failure, get, url } from "./request";
import type { PathOf, Query, Reply } from "./types";

/** What the server could not answer for now is asked again after this time. */
const RETRY_MS = 3 * SECOND;
const PASSING = ["unreachable", "unavailable", "busy"];

export interface Loaded<T> {
  /** The last success. It stays while the next request runs, so that the page does not flicker. */
  data?: T;
  error?: Failure;
  /** False while `data` or `error` belong to an earlier key. */
  isCurrent: boolean;
  reload: () => void;
}

/** The time from one answer to the next request. It may depend on that answer, and on how long it took. */
type Pace<T> = number | ((data: T | undefined, tookMs: number) => number);

const changes = new EventTarget();

/** Loads everything again. Call it after a change of the cluster. */
export const changed = () => changes.dispatchEvent(new Event("change"));

/** Calls `load` whenever `key` changes, and again `everyMs` after each answer while the page is visible. */
export function useLoad<T>(key: string, load: () => Promise<T>, everyMs?: Pace<T>): Loaded<T> {
  const [state, setState] = useState<{ key?: string; data?: T; error?: Failure }>({});
  const latest = useRef({ load, everyMs, run: () => {} });
  Object.assign(latest.current, { load, everyMs });
  const rounds = useRef({ asked: 0, shown: 0 }).current;
  useEffect(() => {
    let [timer, isOver] = [0, false];
    const run = async () => {
      clearTimeout(timer);
      const [mine, began] = [++rounds.asked, performance.now()];
      const result: { data?: T; error?: Failure } = await latest.current.load().then(
        (data) => ({ data, error: undefined }),
        (error) => ({ error: failure(error) }),
      );
      // An answer to an earlier key is shown, too. Otherwise a slow server would show nothing while the slider is dragged.
      if (mine < rounds.shown) return;
      rounds.shown = mine;
      setState((before) => ({ data: before.key === key ? before.data : undefined, ...result, key }));
      if (isOver || mine < rounds.asked) return;
      const pace = latest.current.everyMs;
      const paced = typeof pace === "function" ? pace(result.data, performance.now() - began) : pace;
      const wait = paced ?? (PASSING.includes(result.error?.code ?? "") ? RETRY_MS : undefined);
      // The caller may drop `everyMs` once it has seen this answer.
      const isDue = () => !document.hidden && (result.error || latest.current.everyMs);
      if (wait) timer = setTimeout(() => isDue() && run(), wait);
    };
    const wake = () => !document.hidden && latest.current.everyMs && run();
    latest.current.run = run;
    run();
    changes.addEventListener("change", run);
    document.addEventListener("visibilitychange", wake);
    return () => {
      isOver = true;
      clearTimeout(timer);
      changes.removeEventListener("change", run);
      document.removeEventListener("visibilitychange", wake);
    };
  }, [key]);
  return { data: state.data, error: state.error, isCurrent: state.key === key, reload: () => latest.current.run() };
}

export const useGet = <P extends PathOf<"get">>(path: P, query?: Query<P>, everyMs?: Pace<Reply<P>>) =>
  useLoad(url(path, query), () => get(path, query), everyMs);
