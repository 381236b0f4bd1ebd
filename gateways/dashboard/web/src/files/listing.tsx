// The names of a directory. Pages are loaded as the list is scrolled, and only the rows in view exist.

import { useEffect, useRef, useState } from "preact/hooks";
import { useLoad } from "../api/load";
import { failure } from "../api/request";
import type { Params } from "../route";
import { useCan } from "../shell/session";
import { Icon } from "../ui/icon";
import { Empty } from "../ui/parts";
import { Await, Since, Trouble } from "../ui/states";
import { bytes, counted, joined, SECOND } from "../words";
import { loadPage, type Name, PAGE_MAX, type Page, type Query } from "./pages";
import { visible } from "./paths";
import { type Restore, RestoreButton } from "./restore";

/** As in files.css. */
const ROW_HEIGHT = 44;
/** Enough for the highest list, and for the Tab key to find a next row. */
const ROWS_DRAWN = 44;
const ROWS_ABOVE = 10;
const FIRST_PAGE = 200;
/** After a change or at another instant, the list loads pages again to keep its place, but only this far. */
const ROWS_KEPT_MAX = 10_000;
const REFRESH_MS = 3 * SECOND;

interface Props {
  query: Query;
  open?: string;
  here: (params: Params) => string;
  restore: Restore;
}

function Fate({ entry }: { entry: Name }) {
  if (!entry.died_at) return <Since at={entry.modified_at ?? entry.created_at} />;
  const loss = entry.deleted || entry.restored || entry.isTaken === false ? "deleted" : entry.isTaken ? "changed" : "changed or deleted";
  const verb = entry.moved ? "moved away" : loss;
  return (
    <>
      {joined([verb, !entry.deleted && "later", entry.by && `by ${entry.by}`], " ")},{" "}
      {entry.restored ? "restored since" : <Since at={entry.died_at} />}
    </>
  );
}

function Row({ entry, index, total, open, here, restore }: Omit<Props, "query"> & { entry: Name; index: number; total: number }) {
  const { name, path, kind, size, deleted, died_at, at } = entry;
  const isDirectory = kind === "directory";
  const href = isDirectory ? here({ path, open: undefined, ...(deleted && { at: at ?? undefined }) }) : here({ open: path });
  return (
    <li
      class={joined(["row", deleted ? "deleted" : died_at && "later", path === open && "open"], " ")}
      aria-posinset={index + 1}
      aria-setsize={total}
    >
      <Icon name={isDirectory ? "directory" : kind === "symlink" ? "link" : "file"} />
      <a class="name" href={href} title={visible(name)} aria-current={path === open}>
        <bdi>{visible(name)}</bdi>
        {isDirectory && <span class="unseen">, directory</span>}
      </a>
      <span class="fate">
        <Fate entry={entry} />
      </span>
      <span class="size">{size !== null && bytes(size)}</span>
      <span class="act">
        {useCan().write && died_at && !entry.moved && !entry.restored && (
          <RestoreButton path={path} at={at} isTaken={entry.isTaken} restore={restore} />
        )}
      </span>
    </li>
  );
}

function Rows({ first, ...props }: Props & { first: Page }) {
  const { query } = first;
  const [top, setTop] = useState(0);
  const [more, setMore] = useState({ first, entries: first.entries, next: first.next, trouble: "" });
  const pages = more.first === first ? more : { first, entries: first.entries, next: first.next, trouble: "" };
  const { entries, next, trouble } = pages;
  const start = Math.max(0, Math.min(top, entries.length) - ROWS_ABOVE);
  const rows = next !== null && top < ROWS_KEPT_MAX ? Math.max(entries.length, top + ROWS_DRAWN) : entries.length;
  const wantsMore = next !== null && !trouble && start + 3 * ROWS_DRAWN > entries.length;
  useEffect(() => {
    if (!wantsMore) return;
    let isWanted = true;
    loadPage(query, PAGE_MAX, next).then(
      (page) => isWanted && setMore({ ...pages, entries: entries.concat(page.entries), next: page.next }),
      (error) => isWanted && setMore({ ...pages, trouble: failure(error).message }),
    );
    return () => {
      isWanted = false;
    };
  }, [first, next, wantsMore]);

  const list = useRef<HTMLDivElement>(null);
  useEffect(() => list.current?.scrollTo(0, 0), [query.prefix]);
  const dead = entries.reduce((number, entry) => number + Number(entry.deleted), 0);
  const counts = joined([counted(entries.length - dead, "name"), dead && `${counted(dead, "deleted name")}`], " and ");
  if (entries.length === 0 && next === null) {
    return <Empty>{query.prefix ? `No name begins with “${query.prefix}”.` : `This directory ${query.at ? "was" : "is"} empty.`}</Empty>;
  }
  return (
    <>
      <div class="rows" ref={list} onScroll={(event) => setTop(Math.floor(event.currentTarget.scrollTop / ROW_HEIGHT))}>
        <ul aria-label="Names" style={{ height: rows * ROW_HEIGHT, paddingTop: start * ROW_HEIGHT }}>
          {entries.slice(start, start + ROWS_DRAWN).map((entry, i) => (
            <Row key={entry.path} entry={entry} index={start + i} total={next === null ? entries.length : -1} {...props} />
          ))}
        </ul>
      </div>
      {trouble && <Trouble text={trouble} retry={() => setMore({ ...pages, trouble: "" })} />}
      <p class="counts quiet">{next === null ? counts : `${counts} so far. Scroll on, or type the beginning of a name.`}</p>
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
      {code === "not_kept" && <Empty>This instant is no longer kept. Choose a later one, or a snapshot.</Empty>}
      {code !== "not_found" && code !== "not_kept" && <Await of={first}>{(first) => <Rows first={first} {...props} />}</Await>}
    </div>
  );
}
