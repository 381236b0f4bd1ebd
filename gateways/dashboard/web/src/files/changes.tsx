// What has changed below a directory between two instants.

import { useGet } from "../api/load";
import type { Change, Instant } from "../api/types";
import { link } from "../route";
import { useCan } from "../shell/session";
import { type Level, Tag } from "../ui/parts";
import { Await } from "../ui/states";
import { Table } from "../ui/table";
import { bytes, count, joined } from "../words";
import { parent, visible } from "./paths";
import { type Restore, RestoreButton } from "./restore";

const LEVELS: Record<Change["change"], Level> = { added: "good", changed: "warn", moved: "plain", removed: "bad" };

export function Changes({ path, between: [from, to], restore }: { path: string; between: [Instant, Instant?]; restore: Restore }) {
  const can = useCan();
  const diff = useGet("/files/diff", { path, from, to });
  const name = (change: Change) => {
    const at = change.change === "removed" ? from : to;
    const place = change.kind === "directory" ? { path: change.path, at } : { path: parent(change.path), at, open: change.path };
    return (
      <>
        <a href={link("files", place)}>
          <bdi>{visible(change.name) + (change.kind === "directory" ? "/" : "")}</bdi>
        </a>
        {change.from && <small>from {visible(change.from)}</small>}
      </>
    );
  };
  const undo = ({ change, path }: Change) =>
    can.write &&
    (change === "removed" || change === "changed") && (
      <RestoreButton path={path} at={from} isTaken={change === "changed"} restore={restore} />
    );
  const summary = (changes: Change[]) =>
    Object.keys(LEVELS).map((kind) => {
      const number = changes.filter(({ change }) => change === kind).length;
      return number && `${count(number)} ${kind}`;
    });
  return (
    <div class="changes" aria-busy={!diff.isCurrent}>
      <Await of={diff}>
        {({ changes, more }) => (
          <>
            <Table
              label="Changes"
              rows={changes}
              first={50}
              isPlain
              id={(change) => `${change.change} ${change.path}`}
              empty="Nothing has changed between these two times."
              columns={[
                ["Path", name, "wide"],
                ["Change", ({ change }) => <Tag mark={[LEVELS[change], change]} />],
                ["Who", ({ by }) => by && `by ${by}`],
                ["Size", ({ size }) => size !== null && bytes(size), "number"],
                ["Undo", undo, "number"],
              ]}
            />
            <p class="counts quiet">{joined([...summary(changes), more && "and more: choose a shorter period or a subdirectory"])}</p>
          </>
        )}
      </Await>
    </div>
  );
}
