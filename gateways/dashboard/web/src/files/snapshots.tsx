// The snapshots that cover a directory: its own, and those of the directories above.

import { useState } from "preact/hooks";
import { useGet } from "../api/load";
import { send } from "../api/request";
import { nowMs, toMs } from "../api/time";
import type { Snapshot } from "../api/types";
import { link } from "../route";
import { useCan, useSession } from "../shell/session";
import { Ask } from "../ui/ask";
import { Dialog } from "../ui/dialog";
import { Add, End, Lifetime } from "../ui/fields";
import { Await } from "../ui/states";
import { Table } from "../ui/table";
import { joined, moment } from "../words";
import { nameOf, visible } from "./paths";

function NewSnapshot({ path, onClose }: { path: string; onClose: () => void }) {
  const act = async (field: (name: string) => string) => {
    await send("post", "/snapshots", { body: { path, name: field("name"), seconds: Number(field("seconds")) || undefined } });
    return `Made the snapshot ${field("name")}.`;
  };
  return (
    <Ask title="New snapshot" verb="Make snapshot" act={act} onClose={onClose}>
      <p>Keeps {nameOf(path)} and everything in it as it is now. Nothing is copied.</p>
      <label>
        Name
        <input name="name" required pattern="[^\/]+" title="A name without a slash" autocomplete="off" />
      </label>
      <Lifetime label="Lifetime" endless="until it is removed" />
    </Ask>
  );
}

const isLocked = ({ locked_until }: Snapshot) => locked_until !== null && toMs(locked_until) > nowMs();

export function Snapshots({ path, onClose }: { path: string; onClose: () => void }) {
  const snapshots = useGet("/snapshots", { path });
  const [step, setStep] = useState<"add" | Snapshot>();
  const can = useCan();
  const session = useSession();
  const close = () => setStep(undefined);
  const remove = async ({ name, inode }: Snapshot) => {
    await send("delete", "/snapshots", { query: { name, inode } });
    return `Removed the snapshot ${name}.`;
  };
  const mayRemove = (snapshot: Snapshot) =>
    !isLocked(snapshot) && (can.set_quota || (can.write && snapshot.made_by === session?.user) || (can.grant && snapshot.path === path));
  const about = (snapshot: Snapshot) => (
    <>
      <a href={link("files", { path, at: snapshot.instant })} onClick={onClose}>
        {snapshot.name}
      </a>
      <small>
        {joined([`of ${visible(snapshot.path)}`, snapshot.made_by && `by ${snapshot.made_by}`], " ")}
        {snapshot.until && `, until ${moment(toMs(snapshot.until))}`}
        {isLocked(snapshot) && ", locked"}
      </small>
    </>
  );
  return (
    <Dialog title={`Snapshots of ${nameOf(path)}`} onClose={onClose}>
      <p class="quiet">Open a snapshot to download or restore the files that it has.</p>
      <Await of={snapshots}>
        {({ snapshots }) => (
          <Table
            label="Snapshots"
            rows={snapshots.toReversed()}
            isPlain
            id={({ inode, name }) => `${inode} ${name}`}
            empty="No snapshot covers this directory."
            columns={[
              ["Name", about, "wide"],
              ["Time", ({ instant }) => moment(toMs(instant)), "number"],
              ["Actions", (one) => mayRemove(one) && <End verb="Remove" what={one.name} onClick={() => setStep(one)} />, "number"],
            ]}
          />
        )}
      </Await>
      <div class="tools end">{can.write && <Add onClick={() => setStep("add")}>New snapshot</Add>}</div>
      {step === "add" && <NewSnapshot path={path} onClose={close} />}
      {step && step !== "add" && (
        <Ask title={`Remove ${step.name}`} verb="Remove" isRisky act={() => remove(step)} onClose={close}>
          <p>Deleted files and old versions that only this snapshot keeps will be gone for good.</p>
        </Ask>
      )}
    </Dialog>
  );
}
