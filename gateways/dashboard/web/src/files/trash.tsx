// Everything that was deleted below a directory, newest first.

import { useRef, useState } from "preact/hooks";
import { useLoad } from "../api/load";
import { get } from "../api/request";
import type { Instant, Reply } from "../api/types";
import { link } from "../route";
import { useCan } from "../shell/session";
import { Icon, KindIcon } from "../ui/icon";
import { Await, Since } from "../ui/states";
import { type Column, Table } from "../ui/table";
import { bytes, count } from "../words";
import type { Act } from "./actions";
import { pathText, visible } from "./paths";
import { type Restore, RestoreButton } from "./restore";

type Deleted = Pick<Reply<"/files/trash">["entries"][number], "name" | "path" | "directory" | "kind" | "size"> & {
  at: Instant | null;
  died_at: Instant | null;
  by?: string | null;
};

interface TableProps {
  label: string;
  entries: Deleted[];
  empty: string;
  restore: Restore;
  act: Act;
}

const idOf = ({ path, at }: Deleted) => `${at} ${path}`;

/** Deleted names with their places. A writer can restore one, or a selection. */
export function DeletedTable({ label, entries, empty, restore, act }: TableProps) {
  const mayRestore = useCan().write;
  const [ids, setIds] = useState<ReadonlySet<string>>(new Set());
  const all = useRef<HTMLInputElement>(null);
  const chosen = entries.filter((entry) => ids.has(idOf(entry)));
  const clear = () => setIds(new Set());
  const toggle = (id: string) => setIds(new Set(ids.has(id) ? [...ids].filter((other) => other !== id) : [...ids, id]));
  const name = (entry: Deleted) => {
    const at = entry.at ?? undefined;
    const place = entry.kind === "directory" ? { path: entry.path, at } : { path: entry.directory, at, open: entry.path };
    return (
      <span class="found">
        {mayRestore && (
          <input
            type="checkbox"
            aria-label={`Select ${visible(entry.name)}`}
            checked={ids.has(idOf(entry))}
            onChange={() => toggle(idOf(entry))}
          />
        )}
        <KindIcon kind={entry.kind} />
        <a href={link("files", place)}>
          <bdi>{visible(entry.name)}</bdi>
        </a>
      </span>
    );
  };
  const when = ({ died_at, by }: Deleted) =>
    died_at && (
      <>
        <Since at={died_at} />
        {by && ` by ${by}`}
      </>
    );
  const columns: Column<Deleted>[] = [
    ["Name", name, "wide"],
    ["Directory", ({ directory }) => <bdi class="quiet">{pathText(directory)}</bdi>, "wide"],
    ["Deleted", when, "number"],
    ["Size", ({ size }) => size !== null && bytes(size), "number"],
  ];
  if (mayRestore) columns.push(["Restore", ({ path, at }) => <RestoreButton path={path} at={at} restore={restore} />, "number"]);
  const restoreChosen = () => {
    all.current?.focus();
    act({ verb: "restore", targets: chosen, onDone: clear });
  };
  return (
    <>
      {mayRestore && entries.length > 0 && (
        <div class="tools">
          <label class="check">
            <input
              ref={all}
              type="checkbox"
              checked={chosen.length === entries.length}
              indeterminate={chosen.length > 0 && chosen.length < entries.length}
              onChange={() => (chosen.length > 0 ? clear() : setIds(new Set(entries.map(idOf))))}
            />
            {chosen.length > 0 ? `${count(chosen.length)} selected` : "Select all"}
          </label>
          {chosen.length > 0 && (
            <button type="button" class="small" onClick={restoreChosen}>
              <Icon name="restore" />
              Restore
            </button>
          )}
        </div>
      )}
      <Table label={label} rows={entries} first={Number.POSITIVE_INFINITY} isPlain id={idOf} empty={empty} columns={columns} />
    </>
  );
}

/** Loads the first `pages` pages. They are all loaded again after a change, so that restored names disappear. */
async function load(path: string, pages: number) {
  const all = await get("/files/trash", { path });
  for (let page = 1; page < pages && all.next; page++) {
    const more = await get("/files/trash", { path, before: all.next });
    all.entries.push(...more.entries);
    all.next = more.next;
  }
  return all;
}

export function Trash({ path, restore, act }: { path: string; restore: Restore; act: Act }) {
  const [pages, setPages] = useState(1);
  const trash = useLoad(`${pages} ${path}`, () => load(path, pages));
  return (
    <div class="stack" aria-busy={!trash.isCurrent}>
      <p>
        <b>Trash:</b> everything that was deleted in this directory and below it, newest first.{" "}
        <a href={link("files", { path })}>Back to the files</a>
      </p>
      <Await of={trash}>
        {({ entries, next }) => (
          <>
            <DeletedTable
              label="Trash"
              entries={entries}
              empty="Nothing that was deleted here is still kept."
              restore={restore}
              act={act}
            />
            {next && (
              <button type="button" class="more" onClick={() => setPages(pages + 1)}>
                Show older items
              </button>
            )}
          </>
        )}
      </Await>
    </div>
  );
}
