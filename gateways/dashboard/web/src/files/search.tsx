// The names that a search has found below a directory.

import { useGet } from "../api/load";
import type { Instant, Reply } from "../api/types";
import { link } from "../route";
import { KindIcon } from "../ui/icon";
import { Await, Since } from "../ui/states";
import { Table } from "../ui/table";
import { bytes, counted } from "../words";
import type { Act } from "./actions";
import { nameOf, pathText, visible } from "./paths";
import type { Restore } from "./restore";
import { DeletedTable } from "./trash";

const FOUND_MAX = 1000;
const DELETED_MAX = 200;

type Found = Reply<"/files/search">["entries"][number];

interface Props {
  path: string;
  text: string;
  at?: Instant;
  /** Whether to search the deleted names too. */
  deleted: boolean;
  restore: Restore;
  act: Act;
}

const MORE = " There may be more: use a longer search term, or search in a subdirectory.";

/** This search skips the trees in which nothing was deleted, so its results usually arrive first. */
function DeletedResults({ path, text, restore, act }: Props) {
  const search = useGet("/files/search", { path, text, deleted: true, limit: DELETED_MAX });
  const results = ({ entries, complete }: Reply<"/files/search">) =>
    (entries.length > 0 || !complete) && (
      <>
        <p role="status">
          <b>{counted(entries.length, "deleted item")}</b> for “{text}”.{!complete && MORE}
        </p>
        <DeletedTable label="Found among deleted items" entries={entries} empty="" restore={restore} act={act} />
      </>
    );
  return (
    <div class="stack" aria-busy={!search.isCurrent}>
      <Await of={search}>{results}</Await>
    </div>
  );
}

export function Search(props: Props) {
  return (
    <>
      {props.deleted && !props.at && <DeletedResults {...props} />}
      <CurrentResults {...props} />
    </>
  );
}

function CurrentResults({ path, text, at }: Props) {
  const search = useGet("/files/search", { path, text, at, limit: FOUND_MAX });
  const name = (found: Found) => (
    <span class="found">
      <KindIcon kind={found.kind} />
      <a href={link("files", found.kind === "directory" ? { path: found.path, at } : { path: found.directory, at, open: found.path })}>
        <bdi>{visible(found.name)}</bdi>
      </a>
    </span>
  );
  const place = ({ directory }: Found) => (
    <a class="quiet" href={link("files", { path: directory, at })}>
      <bdi>{pathText(directory)}</bdi>
    </a>
  );
  return (
    <div class="stack" aria-busy={!search.isCurrent}>
      <Await of={search}>
        {({ entries, complete }) => (
          <>
            <p role="status">
              <b>{counted(entries.length, "result")}</b> for “{text}” in{" "}
              <bdi>{path === "/" ? "all files" : `${nameOf(path)} and below`}</bdi>.{!complete && MORE}
            </p>
            <Table
              label="Found"
              rows={entries}
              first={100}
              isPlain
              id={(found) => found.path}
              empty="Search for a part of a name, or for a pattern such as *.csv."
              columns={[
                ["Name", name, "wide"],
                ["Directory", place, "wide"],
                ["Modified", ({ modified_at }) => modified_at && <Since at={modified_at} />, "number"],
                ["Size", ({ size }) => size !== null && bytes(size), "number"],
              ]}
            />
          </>
        )}
      </Await>
    </div>
  );
}
