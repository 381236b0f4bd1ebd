// The tab of files: one directory at one instant. The URL has `path`, `at`, `from` for a comparison, `open` for a file, `show` for the
// viewer, `find` for a search, `trash` for what was deleted, `view`, and `sort` with `order`.

import { useEffect, useRef, useState } from "preact/hooks";
import { useLoad } from "../api/load";
import { failure, get } from "../api/request";
import { asInstant } from "../api/time";
import type { Instant, Role } from "../api/types";
import { go, link, type Params, replace } from "../route";
import { SessionContext, useCan, useSession } from "../shell/session";
import { QuotaMeter } from "../space/use";
import { Icon } from "../ui/icon";
import { Filter } from "../ui/parts";
import { SECOND } from "../words";
import { useActions } from "./actions";
import { Changes } from "./changes";
import { Clock, inOrder } from "./clock";
import { Details } from "./details";
import { VIEWS } from "./layout";
import { Listing } from "./listing";
import { SORTS } from "./pages";
import { Crumbs } from "./paths";
import { useRestore } from "./restore";
import { Search } from "./search";
import type { When } from "./slider";
import { Toolbar } from "./toolbar";
import { Trash } from "./trash";
import { Uploads, useDropZone } from "./uploads";
import "./files.css";
import "./listing.css";
import "./slider.css";

const TIMELINE_MS = 5 * SECOND;
/** The timeline of a large directory costs the cluster thousands of entries. */
const LARGE_TIMELINE_MS = 60 * SECOND;
const ROLE_MS = 30 * SECOND;
/** While a handle is dragged or a name is typed, the cluster is asked at most this often. */
const FOLLOW_MS = 120;

function useThrottled<T>(value: T): T {
  const [shown, setShown] = useState(value);
  const changedAt = useRef(0);
  useEffect(() => {
    const show = () => {
      changedAt.current = performance.now();
      setShown(value);
    };
    const timer = setTimeout(show, changedAt.current + FOLLOW_MS - performance.now());
    return () => clearTimeout(timer);
  }, [value]);
  return shown;
}

/** The directory may be deleted by now, or younger than `at`. */
const timelineOf = (path: string, at?: Instant) =>
  get("/files/timeline", { path, at }).catch((error) =>
    at && ["not_found", "not_kept"].includes(failure(error).code) ? get("/files/timeline", { path }) : Promise.reject(error),
  );

function History({ path, when, onMove }: { path: string; when: When; onMove: (when: When, isDone: boolean) => void }) {
  const [openedAt] = useState(when.at);
  const isLarge = useRef(false);
  const timeline = useLoad(path, () => timelineOf(path, openedAt), isLarge.current ? LARGE_TIMELINE_MS : TIMELINE_MS);
  isLarge.current = timeline.data?.complete === false;
  return (
    <>
      <Clock timeline={timeline.data} when={when} onMove={onMove} />
      {!timeline.data && timeline.error && <small>The history slider is unavailable: {timeline.error.message}</small>}
    </>
  );
}

/** Typing narrows the list to the names that begin so. Enter searches the whole tree. */
function Finder({ text, onInput, onSearch }: { text: string; onInput: (text: string) => void; onSearch: () => void }) {
  const submit = (event: Event) => {
    event.preventDefault();
    onSearch();
  };
  return (
    <form class="finder" onSubmit={submit}>
      <Filter label="Search" value={text} onInput={onInput} />
      <button type="submit" class={text ? "small" : "bare"} aria-label="Search subdirectories" title="Search subdirectories">
        {text ? "Search subdirectories" : <Icon name="search" />}
      </button>
    </form>
  );
}

/** `mayRead` is false in a directory that only leads to granted ones, and until that is known. */
function Directory({ path, params, mayRead }: { path: string; params: Params; mayRead: boolean }) {
  // The URL changes when a handle is let go: browsers limit how often a page may change it.
  const [dragged, setDragged] = useState<When>();
  const settled = { at: asInstant(params.at), from: asInstant(params.from) };
  const when = dragged ?? settled;
  const at = useThrottled(when.at);
  // A comparison or a search may read a large tree, so it waits until the handle is let go.
  const { from } = settled;
  const { find, open } = params;
  const [typed, setTyped] = useState(find ?? "");
  useEffect(() => setTyped(find ?? ""), [find]);
  const prefix = useThrottled(find ? "" : typed);
  const here = (more: Params) => link("files", { ...params, ...more });
  const move = ({ at, from }: When, isDone: boolean) => {
    setDragged(isDone ? undefined : { at, from });
    if (isDone) replace(here({ at, from }));
  };
  const type = (text: string) => (find && !text ? replace(here({ find: undefined })) : setTyped(text));
  const [restore, restoreDialog] = useRestore();
  const [act, actionDialog] = useActions();
  const dropZone = useDropZone(path);
  const mayAdd = useCan().write && !when.at && !when.from;
  const deleted = params.deleted !== "no";
  const sort = SORTS.find((sort) => sort === params.sort) ?? "name";
  const query = { path, at, prefix, deleted, sort, descending: params.order === "down" };
  if (params.trash) {
    return (
      <section class="card files" aria-label="Files">
        <div class="card-head">
          <Crumbs path={path} to={(path) => here({ path })} />
        </div>
        <Trash key={path} path={path} restore={restore} act={act} />
        {restoreDialog}
        {actionDialog}
      </section>
    );
  }
  return (
    <section class="card files" aria-label="Files" {...(mayAdd && dropZone)}>
      {mayRead ? <History path={path} when={when} onMove={move} /> : <div class="clock folded blank" />}
      <div class="card-head">
        <Crumbs path={path} to={(path) => here({ path, open: undefined, find: undefined })} />
        {mayRead && !from && (
          <div class="tools">
            <Finder text={typed} onInput={type} onSearch={() => go(here({ find: typed, open: undefined }))} />
            <label class="check">
              <input type="checkbox" checked={deleted} onChange={() => replace(here({ deleted: deleted ? "no" : undefined }))} />
              Deleted
            </label>
            <Toolbar path={path} at={when.at} act={act} />
          </div>
        )}
      </div>
      <Uploads />
      {from && <Changes path={path} between={inOrder(from, settled.at)} restore={restore} />}
      {!from && find && <Search key={find} path={path} text={find} at={settled.at} deleted={deleted} restore={restore} act={act} />}
      {!from && !find && (
        <div class={open ? "panes two" : "panes"}>
          <Listing
            query={query}
            open={open}
            show={params.show}
            view={VIEWS.find((view) => view === params.view)}
            here={here}
            restore={restore}
            act={act}
          >
            {mayRead && !when.at && <QuotaMeter path={path} />}
          </Listing>
          {open && <Details key={open} path={open} at={at} here={here} restore={restore} act={act} />}
        </div>
      )}
      {restoreDialog}
      {actionDialog}
    </section>
  );
}

/** Narrows the session's abilities to those in the open directory, since a grant gives a role only there. */
export function Files({ params }: { params: Params }) {
  const path = params.path ?? "/";
  const session = useSession();
  const hasNoGrants = !session?.user || session.role === "admin";
  const load = async (): Promise<Role | undefined> =>
    hasNoGrants ? session?.role : (await get("/files", { path, at: asInstant(params.at), limit: 1 })).role;
  const found = useLoad(path, load, ROLE_MS);
  // If the directory cannot be listed, the server decides.
  const role = (found.isCurrent && (found.data ?? "admin")) || session?.role;
  const within = session && {
    ...session,
    can: {
      ...session.can,
      write: session.can.write && (role === "writer" || role === "admin"),
      grant: session.can.grant && role === "admin",
      share: session.can.share && role !== "none",
    },
  };
  return (
    <SessionContext.Provider value={within}>
      <Directory path={path} params={params} mayRead={role !== "none"} />
    </SessionContext.Provider>
  );
}
