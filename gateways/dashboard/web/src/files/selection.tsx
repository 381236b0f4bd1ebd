// The selected names, and the line above the list: it sorts, or offers what can be done with the selection.

import { useEffect, useRef, useState } from "preact/hooks";
import type { Entry } from "../api/types";
import { type Params, replace } from "../route";
import { useCan } from "../shell/session";
import { Icon, type IconName } from "../ui/icon";
import { capital, count, joined } from "../words";
import type { Act, Verb } from "./actions";
import { type Page, type Query, SORTS } from "./pages";

export type Selection = ReturnType<typeof useSelection>;

const KEYS: Record<string, Verb> = { Delete: "delete", F2: "rename" };
const ICONS: [Verb, IconName][] = [
  ["download", "download"],
  ["share", "share"],
  ["rename", "pencil"],
  ["move", "move"],
  ["delete", "bin"],
];

/** Only names that are in `entries` count as selected, so nothing is acted on that the list has dropped. */
export function useSelection(entries: Entry[], query: Query, isWhole: boolean, act: Act) {
  const [paths, setPaths] = useState<ReadonlySet<string>>(new Set());
  const anchor = useRef<string>(undefined);
  const can = useCan();
  const living = entries.filter((entry) => !entry.deleted);
  const chosen = living.filter((entry) => paths.has(entry.path));
  const isAll = isWhole && chosen.length === living.length;
  const clear = () => setPaths(new Set());
  const allows = (verb: Verb, number: number) => {
    const mayChange = can.write && !query.at;
    return { download: true, share: can.share && number === 1, rename: mayChange && number === 1, move: mayChange, delete: mayChange }[
      verb
    ];
  };
  const toggle = (entry: Entry, isRange: boolean) => {
    const index = living.indexOf(entry);
    if (index < 0) return;
    const found = isRange ? living.findIndex(({ path }) => path === anchor.current) : -1;
    const other = found < 0 ? index : found;
    const next = new Set(paths);
    for (const { path } of living.slice(Math.min(index, other), Math.max(index, other) + 1)) {
      if (paths.has(entry.path)) next.delete(path);
      else next.add(path);
    }
    anchor.current = entry.path;
    setPaths(next);
  };
  const run = (verb: Verb, targets = chosen) => act({ verb, targets, at: query.at, isAll: isAll && !query.prefix, onDone: clear });
  /** Without a selection, a key acts on its own row. Returns whether the key was used. */
  const press = (key: string, entry: Entry) => {
    const verb = KEYS[key];
    const targets = chosen.length > 0 ? chosen : living.filter((one) => one === entry);
    if (key === "Escape") clear();
    else if (verb && targets.length > 0 && allows(verb, targets.length)) run(verb, targets);
    else return false;
    return true;
  };
  const has = (entry: Entry) => !entry.deleted && paths.has(entry.path);
  const all = () => setPaths(new Set(living.map((entry) => entry.path)));
  return { number: chosen.length, isAll, has, toggle, all, clear, allows, run, press };
}

interface Props {
  page: Page;
  selection: Selection;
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

export function Head({ page, selection, onAll, here }: Props) {
  const { number, isAll } = selection;
  const isAny = number > 0;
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
          {ICONS.filter(([verb]) => selection.allows(verb, number)).map(button)}
        </>
      ) : (
        <Sorts page={page} here={here} />
      )}
    </div>
  );
}
