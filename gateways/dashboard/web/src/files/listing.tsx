// The names of a directory, as a list or as a grid of thumbnails. Pages are loaded as it is scrolled, and only the rows in view exist.

import type { ComponentChildren } from "preact";
import { useEffect, useRef, useState } from "preact/hooks";
import { useLoad } from "../api/load";
import { failure, get } from "../api/request";
import type { Entry } from "../api/types";
import { Thumbnail } from "../media/thumbnail";
import type { Params } from "../route";
import { useCan } from "../shell/session";
import { KindIcon } from "../ui/icon";
import { Empty } from "../ui/parts";
import { Await, Since, Trouble } from "../ui/states";
import { bytes, count, counted, joined, SECOND } from "../words";
import type { Act } from "./actions";
import { suitedView, useLayout, type View } from "./layout";
import { loadPage, PAGE_MAX, type Page, type Query } from "./pages";
import { visible } from "./paths";
import { type Restore, RestoreButton } from "./restore";
import { Head, isRestorable, type Selection, useSelection } from "./selection";
import { mediaOf, Shown } from "./shown";

/** The next page is loaded when this many names are left to scroll through. */
const NAMES_AHEAD = 90;
const FIRST_PAGE = 200;
/** After a change or at another instant, the list loads pages again to keep its place, but only this far. Nor are more selected at once. */
const ROWS_KEPT_MAX = 10_000;
const REFRESH_MS = 3 * SECOND;
/** Totals cost the cluster more than a listing. */
const TOTALS_REFRESH_MS = 30 * SECOND;

interface Props {
  query: Query;
  open?: string;
  show?: string;
  /** Without a view, the files decide. */
  view?: View;
  here: (params: Params) => string;
  restore: Restore;
  act: Act;
  /** Stands below the list, beside the counts. */
  children?: ComponentChildren;
}

function Fate({ entry }: { entry: Entry }) {
  if (!entry.died_at) return <Since at={entry.modified_at ?? entry.created_at} />;
  const verb = entry.moved ? "moved away" : entry.replaced && !entry.deleted && !entry.restored ? "changed" : "deleted";
  return (
    <>
      {joined([verb, !entry.deleted && "later", entry.by && `by ${entry.by}`], " ")},{" "}
      {entry.restored ? "restored since" : <Since at={entry.died_at} />}
    </>
  );
}

interface RowProps extends Omit<Props, "query"> {
  entry: Entry;
  index: number;
  /** That of a file, or of all files below a directory. */
  size?: number;
  total: number;
  columns: number;
  selection: Selection;
}

function Row({ entry, index, size, total, columns, view, open, here, restore, selection }: RowProps) {
  const { name, path, kind, deleted, died_at, at } = entry;
  const isDirectory = kind === "directory";
  const media = view === "grid" ? mediaOf(entry) : undefined;
  const file = media ? { show: path, open: undefined } : { open: path };
  const href = here(isDirectory ? { path, open: undefined, ...(deleted && { at: at ?? undefined }) } : file);
  const isSelected = selection.has(entry);
  const press = (event: KeyboardEvent) => {
    const row = (event.currentTarget as Element).closest("li");
    const rows = [...(row?.parentElement?.children ?? [])];
    const sideways = view === "grid" && !event.altKey ? 1 : 0;
    const by = { ArrowDown: columns, ArrowUp: -columns, ArrowRight: sideways, ArrowLeft: -sideways }[event.key];
    const next = row && by && rows[rows.indexOf(row) + by];
    if (next) next.querySelector("a")?.focus();
    else if (event.key === " " && event.currentTarget instanceof HTMLAnchorElement) selection.toggle(entry, event.shiftKey);
    else if (!selection.press(event.key, entry)) return;
    event.preventDefault();
  };
  return (
    <li
      class={joined(["row", deleted ? "deleted" : died_at && "later", path === open && "open", isSelected && "selected"], " ")}
      aria-posinset={index + 1}
      aria-setsize={total}
    >
      <label class="pick">
        <input
          type="checkbox"
          aria-label={`Select ${visible(name)}`}
          // Space on the name does the same, so that each row is one stop of the Tab key.
          tabIndex={-1}
          disabled={!selection.isSelectable(entry)}
          checked={isSelected}
          onClick={(event) => selection.toggle(entry, event.shiftKey)}
          onKeyDown={press}
        />
      </label>
      {view === "list" ? (
        <KindIcon kind={kind} />
      ) : media ? (
        <Thumbnail media={media} />
      ) : (
        <span class="thumbnail">
          <KindIcon kind={kind} />
        </span>
      )}
      <a class="name" href={href} title={visible(name)} aria-current={path === open} onKeyDown={press}>
        <bdi>{visible(name)}</bdi>
        {(isDirectory || isSelected) && <span class="unseen">, {joined([isDirectory && "directory", isSelected && "selected"])}</span>}
      </a>
      <span class="fate">
        <Fate entry={entry} />
      </span>
      <span class="size">{size !== undefined && bytes(size)}</span>
      <span class="act">
        {useCan().write && isRestorable(entry) && <RestoreButton path={path} at={at} isTaken={entry.replaced} restore={restore} />}
      </span>
    </li>
  );
}

/** The first page and as many more as it takes to have `wanted` names. */
function usePages(first: Page, wanted: number) {
  const fresh = { first, entries: first.entries, next: first.next, trouble: "" };
  const [more, setMore] = useState(fresh);
  const pages = more.first === first ? more : fresh;
  const { entries, next, trouble } = pages;
  const wantsMore = next !== null && !trouble && wanted > entries.length;
  useEffect(() => {
    if (!wantsMore) return;
    let isWanted = true;
    loadPage(first.query, PAGE_MAX, next).then(
      (page) => isWanted && setMore({ ...pages, entries: entries.concat(page.entries), next: page.next }),
      (error) => isWanted && setMore({ ...pages, trouble: failure(error).message }),
    );
    return () => {
      isWanted = false;
    };
  }, [first, next, wantsMore]);
  return { entries, next, trouble, isLoading: wantsMore, retry: () => setMore({ ...pages, trouble: "" }) };
}

/** Gives the size of an entry. The cluster has the totals of directories only for the present, and a list does without them if they fail. */
function useSizes({ path, at }: Query, entries: Entry[]) {
  const directories = at ? 0 : entries.filter((entry) => entry.kind === "directory" && !entry.deleted).length;
  const load = async () => {
    const children = directories > 0 ? (await get("/space", { path, limit: PAGE_MAX, history: false })).children : [];
    return new Map(children.filter((child) => !child.deleted).map((child) => [child.path, child.bytes]));
  };
  const totals = useLoad(`${directories > 0} ${path}`, load, TOTALS_REFRESH_MS).data;
  return (entry: Entry) => entry.size ?? (at || entry.deleted ? undefined : totals?.get(entry.path));
}

function kinds(all: number, directories: number) {
  const files = all - directories;
  return joined([directories && counted(directories, "directory", "directories"), files && counted(files, "file")], " and ");
}

function counts({ total, directories, sorted, query }: Page, entries: Entry[], isWhole: boolean): string {
  if (isWhole) {
    const living = entries.filter((entry) => !entry.deleted);
    const gone = entries.length - living.length;
    return joined([
      kinds(living.length, living.filter(({ kind }) => kind === "directory").length),
      gone && `${count(gone)} deleted or moved`,
    ]);
  }
  const all = total === null ? `${counted(entries.length, "item")} loaded so far` : kinds(total, directories ?? 0);
  if (sorted) return joined([all, query.deleted && "deleted ones included"]);
  return `${all}. This directory is too large to sort: scroll on, or type the beginning of a name.`;
}

function Rows({ first, children, ...props }: Props & { first: Page }) {
  const { query } = first;
  const [scrolled, setScrolled] = useState(0);
  const list = useRef<HTMLDivElement>(null);
  const view = props.view ?? suitedView(first.entries);
  const { columns, rowHeight, rowsDrawn, rowsAbove } = useLayout(view, list, first.entries.length > 0 || first.next !== null);
  const heightOf = (names: number) => `${Math.ceil(names / columns) * rowHeight}px`;
  const top = Math.floor(scrolled / rowHeight) * columns;
  const drawn = rowsDrawn * columns;
  const [wantsAll, setWantsAll] = useState(false);
  const { entries, next, trouble, isLoading, retry } = usePages(first, wantsAll || props.show ? ROWS_KEPT_MAX : top + drawn + NAMES_AHEAD);
  const sizeOf = useSizes(query, entries);
  const selection = useSelection(entries, query, next === null, props.act);
  useEffect(() => {
    if (!wantsAll || isLoading) return;
    if (!trouble) selection.all();
    setWantsAll(false);
  }, [wantsAll, isLoading]);
  useEffect(() => list.current?.scrollTo(0, 0), [query.prefix, query.sort, query.descending, view]);
  const mayAdd = useCan().write && !query.at;

  if (entries.length === 0 && next === null) {
    if (query.prefix) return <Empty>No name here begins with “{query.prefix}”. Press Enter to search subdirectories.</Empty>;
    return (
      <Empty>{`This directory ${query.at ? "was" : "is"} empty.${mayAdd ? " Drop files or directories here to upload them." : ""}`}</Empty>
    );
  }
  const start = Math.max(0, Math.floor(Math.min(top, entries.length) / columns) - rowsAbove) * columns;
  const rowsMin = next !== null && top < ROWS_KEPT_MAX ? ((first.sorted ? first.total : null) ?? top + drawn) : 0;
  const total = next === null ? entries.length : (first.total ?? -1);
  const grid = { gridTemplateColumns: `repeat(${columns}, minmax(0, 1fr))`, gridAutoRows: `${rowHeight}px` };
  return (
    <>
      <Head page={first} selection={selection} view={view} onAll={() => setWantsAll(true)} here={props.here} />
      <div class={`rows ${view}`} ref={list} onScroll={(event) => setScrolled(event.currentTarget.scrollTop)}>
        <ul aria-label="Names" style={{ ...grid, height: heightOf(Math.max(entries.length, rowsMin)), paddingTop: heightOf(start) }}>
          {entries.slice(start, start + drawn).map((entry, i) => (
            <Row
              key={entry.path}
              entry={entry}
              index={start + i}
              size={sizeOf(entry)}
              {...props}
              {...{ total, columns, view, selection }}
            />
          ))}
        </ul>
      </div>
      {props.show && <Shown path={props.show} entries={entries} hasMore={next !== null} here={props.here} />}
      {trouble && <Trouble text={trouble} retry={retry} />}
      <div class="foot">
        <p class="counts quiet">{counts(first, entries, next === null)}</p>
        {children}
      </div>
    </>
  );
}

export function Listing(props: Props) {
  const { query } = props;
  // The present is followed, but not in a long list: it would lose the pages that were scrolled to.
  const isLong = useRef(false);
  const load = async () => {
    const page = await loadPage(query, FIRST_PAGE);
    isLong.current = page.next !== null;
    return page;
  };
  const first = useLoad(JSON.stringify(query), load, query.at || isLong.current ? undefined : REFRESH_MS);
  const code = first.error?.code;
  return (
    <div class="listing" aria-busy={!first.isCurrent}>
      {code === "not_found" && (
        <Empty>{query.at ? "This directory did not exist at that time." : "This directory does not exist now."}</Empty>
      )}
      {code === "not_kept" && <Empty>History for this time is no longer kept. Choose a later time or a snapshot.</Empty>}
      {code !== "not_found" && code !== "not_kept" && <Await of={first}>{(first) => <Rows first={first} {...props} />}</Await>}
    </div>
  );
}
