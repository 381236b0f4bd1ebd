// The selected names, and the line above the list: it sorts, or offers what can be done with the selection.

import { useEffect, useRef, useState } from "preact/hooks";
import type { Entry } from "../api/types";
import { type Params, replace } from "../route";
import { useCan } from "../shell/session";
import { Icon, type IconName } from "../ui/icon";
import { capital, count, joined } from "../words";
import type { Act, Verb } from "./actions";
import type { View } from "./layout";
import { type Page, type Query, SORTS } from "./pages";

export type Selection = ReturnType<typeof useSelection>;

const KEYS: Record<string, Verb> = { Delete: "delete", F2: "rename" };
const ICONS: [Verb, IconName][] = [
  ["restore", "restore"],
  ["download", "download"],
  ["share", "share"],
  ["rename", "pencil"],
  ["move", "move"],
  ["delete", "bin"],
];

export const isRestorable = (entry: Entry) => entry.died_at !== null && !entry.moved && !entry.restored;

/** Only names that are in `entries` count as selected, so nothing is acted on that the list has dropped. */
export function useSelection(entries: Entry[], query: Query, isWhole: boolean, act: Act) {
  const [paths, setPaths] = useState<ReadonlySet<string>>(new Set());
  const anchor = useRef<string>(undefined);
  const can = useCan();
  const isSelectable = (entry: Entry) => !entry.deleted || (can.write && isRestorable(entry));
  const selectable = entries.filter(isSelectable);
  const living = entries.filter((entry) => !entry.deleted);
  const chosen = selectable.filter((entry) => paths.has(entry.path));
  const isAll = isWhole && living.every((entry) => paths.has(entry.path));
  const clear = () => setPaths(new Set());
  const allows = (verb: Verb, targets = chosen) => {
    if (verb === "restore") return can.write && targets.some(isRestorable);
    if (targets.some((entry) => entry.deleted)) return false;
    const [mayChange, isOne] = [can.write && !query.at, targets.length === 1];
    return { download: true, share: can.share && isOne, rename: mayChange && isOne, move: mayChange, delete: mayChange }[verb];
  };
  const toggle = (entry: Entry, isRange: boolean) => {
    const index = selectable.indexOf(entry);
    if (index < 0) return;
    const found = isRange ? selectable.findIndex(({ path }) => path === anchor.current) : -1;
    const other = found < 0 ? index : found;
    const next = new Set(paths);
    for (const { path } of selectable.slice(Math.min(index, other), Math.max(index, other) + 1)) {
      if (paths.has(entry.path)) next.delete(path);
      else next.add(path);
    }
    anchor.current = entry.path;
    setPaths(next);
  };
  const run = (verb: Verb, all = chosen) => {
    const targets = verb === "restore" ? all.filter(isRestorable) : all;
    act({ verb, targets, at: query.at, isAll: isAll && !query.prefix, onDone: clear });
  };
  /** Without a selection, a key acts on its own row. Returns whether the key was used. */
  const press = (key: string, entry: Entry) => {
    const verb = KEYS[key];
    const targets = chosen.length > 0 ? chosen : living.filter((one) => one === entry);
    if (key === "Escape") clear();
    else if (verb && targets.length > 0 && allows(verb, targets)) run(verb, targets);
    else return false;
    return true;
  };
  const has = (entry: Entry) => isSelectable(entry) && paths.has(entry.path);
  // Only restoring works on deleted names, so they are left out unless there are no others.
  const all = () => setPaths(new Set((living.length > 0 ? living : selectable).map((entry) => entry.path)));
  return { number: chosen.length, isAll, isSelectable, has, toggle, all, clear, allows, run, press };
}

interface Props {
  page: Page;
  selection: Selection;
  view: View;
  onAll: () => void;
  here: (params: Params) => string;
}

function Sorts({ page: { query, sorted }, here }: Pick<Props, "page" | "here">) {
  const button = (sort: Query["sort"]) => {
    const isCurrent = sort === (sorted ? query.sort : "name");
    const isDescending = sorted && query.descending;
    // People look for the newest and the largest first.
    const order = (isCurrent ? !isDescending : sort !== "name") ? "down" : undefined;
    return (
      <button
        key={sort}
        type="button"
        class={`bare by-${sort}`}
        aria-label={joined([`Sort by ${sort}`, isCurrent && (isDescending ? "now descending" : "now ascending")])}
        aria-current={isCurrent}
        aria-disabled={!sorted}
        onClick={() => sorted && replace(here({ sort: sort === "name" ? undefined : sort, order }))}
      >
        {capital(sort)}
        {isCurrent && <Icon name={isDescending ? "down" : "up"} />}
      </button>
    );
  };
  return <>{SORTS.map(button)}</>;
}

export function Head({ page, selection, view, onAll, here }: Props) {
  const { number, isAll } = selection;
  const isAny = number > 0;
  const other = view === "grid" ? "list" : "grid";
  // The buttons go away with the selection. The keyboard then goes on at the top of the list.
  const box = useRef<HTMLInputElement>(null);
  const wasAny = useRef(false);
  useEffect(() => {
    if (wasAny.current && document.activeElement === document.body) box.current?.focus();
    wasAny.current = isAny;
  }, [isAny]);
  const button = ([verb, icon]: [Verb, IconName]) => (
    <button key={verb} type="button" class="small" aria-label={capital(verb)} title={capital(verb)} onClick={() => selection.run(verb)}>
      <Icon name={icon} />
      <span>{capital(verb)}</span>
    </button>
  );
  return (
    <div class={isAny ? "head chosen" : "head"}>
      <label class="pick">
        <input
          ref={box}
          type="checkbox"
          aria-label={isAny ? "Clear selection" : "Select all"}
          checked={isAny && isAll}
          indeterminate={isAny && !isAll}
          onChange={isAny ? selection.clear : onAll}
        />
      </label>
      {isAny ? (
        <>
          <b role="status">{count(number)} selected</b>
          {ICONS.filter(([verb]) => selection.allows(verb)).map(button)}
        </>
      ) : (
        <>
          <Sorts page={page} here={here} />
          <button
            type="button"
            class="bare view"
            aria-label={`Show as a ${other}`}
            title={`Show as a ${other}`}
            onClick={() => replace(here({ view: other }))}
          >
            <Icon name={other} />
          </button>
        </>
      )}
    </div>
  );
}
