// Restores a directory to the instant on the slider, after a preview of what will change.

import { useEffect, useState } from "preact/hooks";
import { failure, send } from "../api/request";
import { toMs } from "../api/time";
import type { Instant, Reply } from "../api/types";
import { go, link } from "../route";
import { Ask } from "../ui/ask";
import { type Level, Tag } from "../ui/parts";
import { Loading, type Report, Trouble } from "../ui/states";
import { Table } from "../ui/table";
import { count, counted, moment } from "../words";
import { nameOf, visible } from "./paths";
import { checkRefusals } from "./undo";

type Preview = Reply<"/files/rollback", "post">;
type Change = Preview["changes"][number];

const MARKS: Record<Change["change"], [Level, string]> = {
  restored: ["good", "comes back"],
  replaced: ["warn", "is replaced"],
  deleted: ["bad", "is deleted"],
};

const titleOf = (path: string) => (path === "/" ? "all files" : nameOf(path));

/** A rollback that was refused in part can be undone too, so the message only mentions the first refusal. */
async function rollBack(path: string, at: Instant): Promise<Report> {
  const { undo_at, refused } = await send("post", "/files/rollback", { body: { path, at } });
  const undo = async () => {
    if (undo_at) checkRefusals((await send("post", "/files/rollback", { body: { path, at: undo_at } })).refused);
    else await send("delete", "/files", { query: { path, recursive: true } });
    return `Undid the restore of ${titleOf(path)}.`;
  };
  const except = refused[0] ? ` Some items were not restored: ${refused[0]}.` : "";
  return { text: `Restored ${titleOf(path)} to ${moment(toMs(at))}.${except}`, undo };
}

function Changes({ preview: { changes, total, refused } }: { preview: Preview }) {
  const name = ({ name, is_directory }: Change) => <bdi>{visible(name) + (is_directory ? "/" : "")}</bdi>;
  return (
    <>
      {total > 0 && <p>This makes {counted(total, "change")}. What is deleted or replaced stays in history, so you can undo it.</p>}
      <Table
        label="What will change"
        rows={changes}
        first={8}
        isPlain
        id={({ change, name }) => `${change} ${name}`}
        empty="Nothing has changed since then."
        columns={[
          ["Path", name, "wide"],
          ["Change", ({ change }) => <Tag mark={MARKS[change]} />],
        ]}
      />
      {total > changes.length && <p class="quiet">Only {count(changes.length)} of the changes can be listed.</p>}
      {refused.map((text) => (
        <Trouble key={text} text={text} />
      ))}
    </>
  );
}

export function Rollback({ path, at, onClose }: { path: string; at?: Instant; onClose: () => void }) {
  const [preview, setPreview] = useState<Preview>();
  const [trouble, setTrouble] = useState("");
  useEffect(() => {
    if (!at) return;
    send("post", "/files/rollback", { body: { path, at, preview: true } }).then(setPreview, (error) => setTrouble(failure(error).message));
  }, [path, at]);
  if (!at) return null;
  const done = () => {
    onClose();
    go(link("files", { path }));
  };
  const verb = preview?.total ? "Restore" : undefined;
  return (
    <Ask
      title={`Restore ${titleOf(path)} to ${moment(toMs(at))}`}
      verb={verb}
      act={() => rollBack(path, at)}
      onClose={onClose}
      onDone={done}
    >
      {trouble ? <Trouble text={trouble} /> : preview ? <Changes preview={preview} /> : <Loading />}
    </Ask>
  );
}
