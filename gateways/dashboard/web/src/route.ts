// What the page shows is in the URL's fragment, as in `#/files?path=/photos&at=…`, so that links and the back button work.

import { useEffect, useState } from "preact/hooks";

export type Params = Record<string, string | undefined>;

export interface Route {
  tab: string;
  params: Params;
}

function current(): Route {
  const [, tab = "", query = ""] = /^#\/([^?]*)\??(.*)$/.exec(location.hash) ?? [];
  return { tab: tab || "files", params: Object.fromEntries(new URLSearchParams(query)) };
}

export function link(tab: string, params: Params = {}): string {
  const given = Object.entries(params).filter((pair): pair is [string, string] => Boolean(pair[1]));
  const query = new URLSearchParams(given).toString().replaceAll("%2F", "/").replaceAll("%3A", ":");
  return `#/${tab}${query && `?${query}`}`;
}

export function go(to: string) {
  location.hash = to;
}

/** Goes there without a new step for the back button. */
export function replace(to: string) {
  history.replaceState(null, "", to);
  dispatchEvent(new HashChangeEvent("hashchange"));
}

export function useRoute(): Route {
  const [route, setRoute] = useState(current);
  useEffect(() => {
    const follow = () => setRoute(current());
    addEventListener("hashchange", follow);
    follow();
    return () => removeEventListener("hashchange", follow);
  }, []);
  return route;
}
