// The tab of files: one directory at one instant. The URL has `path`, `at`, `from` for a comparison, and `open` for a file.

import { useEffect, useRef, useState } from "preact/hooks";
import { useLoad } from "../api/load";
import { failure, get, send } from "../api/request";
import { asInstant } from "../api/time";
import type { Instant } from "../api/types";
import { link, type Params, replace } from "../route";
import { useCan } from "../shell/session";
import { Ask } from "../ui/ask";
import { Icon } from "../ui/icon";
import { Filter } from "../ui/parts";
import { SECOND } from "../words";
import { Changes } from "./changes";
import { Clock, inOrder } from "./clock";
import { Details } from "./details";
import { Listing } from "./listing";
import { Crumbs, child, nameOf } from "./paths";
import { useRestore } from "./restore";
import type { When } from "./slider";
import { UploadButton, Uploads, useUploads } from "./uploads";
import "./files.css";
import "./slider.css";

const TIMELINE_MS = 5 * SECOND;
/** The timeline of a large directory costs the cluster thousands of entries. */
const LARGE_TIMELINE_MS = 60 * SECOND;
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

function Make({ what, path, onClose }: { what: "directory" | "snapshot"; path: string; onClose: () => void }) {
  const act = async (field: (name: string) => string) => {
    const name = field("name");
    if (what === "directory") await send("post", "/files/directory", { body: { path: child(path, name) } });
    else await send("post", "/snapshots", { body: { path, name } });
    return `Made the ${what} ${name}.`;
  };
  return (
    <Ask title={`New ${what}`} verb={`Make ${what}`} act={act} onClose={onClose}>
      {what === "snapshot" && (
        <p>Keeps {nameOf(path)} and everything in it as it is now, until the snapshot is removed. Nothing is copied.</p>
      )}
      <label>
        Name
        <input name="name" required pattern="[^\/]+" title="A name without a slash" autocomplete="off" />
      </label>
    </Ask>
  );
}

export function Files({ params }: { params: Params }) {
  const path = params.path ?? "/";
  const can = useCan();
  // The URL changes when a handle is let go: browsers limit how often a page may change it.
  const [dragged, setDragged] = useState<When>();
  const settled = { at: asInstant(params.at), from: asInstant(params.from) };
  const when = dragged ?? settled;
  const at = useThrottled(when.at);
  // A comparison may read a large tree, so it waits until the handle is let go.
  const { from } = settled;
  const [typed, setTyped] = useState("");
  const prefix = useThrottled(typed);
  const [making, setMaking] = useState<"directory" | "snapshot">();
  const [openedAt] = useState(when.at);
  const isLarge = useRef(false);
  const timeline = useLoad(path, () => timelineOf(path, openedAt), isLarge.current ? LARGE_TIMELINE_MS : TIMELINE_MS);
  isLarge.current = timeline.data?.complete === false;
  const here = (more: Params) => link("files", { ...params, ...more });
  const move = ({ at, from }: When, isDone: boolean) => {
    setDragged(isDone ? undefined : { at, from });
    if (isDone) replace(here({ at, from }));
  };
  const [restore, restoreDialog] = useRestore();
  const uploads = useUploads(path);
  const mayAdd = can.write && !when.at && !when.from;
  const showsDeleted = params.deleted !== "no";
  return (
    <section class="card files" aria-label="Files" {...(mayAdd && uploads.dropZone)}>
      <Clock timeline={timeline.data} when={when} onMove={move} />
      {!timeline.data && timeline.error && <small>There is no slider: {timeline.error.message}</small>}
      <div class="card-head">
        <Crumbs path={path} to={(path) => here({ path, open: undefined })} />
        {!from && (
          <div class="tools">
            <Filter label="Names that begin with" value={typed} onInput={setTyped} />
            <label class="check">
              <input type="checkbox" checked={showsDeleted} onChange={() => replace(here({ deleted: showsDeleted ? "no" : undefined }))} />
              Deleted
            </label>
            {mayAdd && (
              <>
                <button type="button" onClick={() => setMaking("snapshot")}>
                  <Icon name="pin" />
                  Snapshot
                </button>
                <button type="button" aria-label="New directory" onClick={() => setMaking("directory")}>
                  <Icon name="plus" />
                  Directory
                </button>
                <UploadButton onFiles={uploads.add} />
              </>
            )}
          </div>
        )}
      </div>
      <Uploads />
      {from ? (
        <Changes path={path} between={inOrder(from, settled.at)} restore={restore} />
      ) : (
        <div class={params.open ? "panes two" : "panes"}>
          <Listing query={{ path, at, prefix, deleted: showsDeleted }} open={params.open} here={here} restore={restore} />
          {params.open && <Details key={params.open} path={params.open} at={at} here={here} restore={restore} />}
        </div>
      )}
      {making && <Make what={making} path={path} onClose={() => setMaking(undefined)} />}
      {restoreDialog}
    </section>
  );
}
