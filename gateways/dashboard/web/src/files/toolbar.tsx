// The buttons that act on the open directory.

import type { FunctionComponent } from "preact";
import { useState } from "preact/hooks";
import { send } from "../api/request";
import type { Instant } from "../api/types";
import { go, link } from "../route";
import { useCan } from "../shell/session";
import { Ask } from "../ui/ask";
import { Icon } from "../ui/icon";
import { Menu } from "../ui/menu";
import type { Act } from "./actions";
import { child } from "./paths";
import { Policies } from "./policies";
import { Rollback } from "./rollback";
import { Snapshots } from "./snapshots";
import { UploadButton } from "./uploads";

function NewDirectory({ path, onClose }: { path: string; onClose: () => void }) {
  const act = async (field: (name: string) => string) => {
    await send("post", "/files/directory", { body: { path: child(path, field("name")) } });
    return `Made the directory ${field("name")}.`;
  };
  return (
    <Ask title="New directory" verb="Make directory" act={act} onClose={onClose}>
      <label>
        Name
        <input name="name" required pattern="[^\/]+" title="A name without a slash" autocomplete="off" />
      </label>
    </Ask>
  );
}

interface DialogProps {
  path: string;
  at?: Instant;
  onClose: () => void;
}

const DIALOGS = { directory: NewDirectory, snapshots: Snapshots, policies: Policies, rollback: Rollback };

export function Toolbar({ path, at, act }: { path: string; at?: Instant; act: Act }) {
  const can = useCan();
  const [open, setOpen] = useState<keyof typeof DIALOGS>();
  const Open: FunctionComponent<DialogProps> | undefined = open && DIALOGS[open];
  const whole = (verb: "download" | "share") => () => act({ verb, targets: [{ path, kind: "directory" }], at });
  const openTrash = () => go(link("files", { path, trash: "yes" }));
  return (
    <>
      {can.write && !at && (
        <>
          <UploadButton directory={path} />
          <button type="button" aria-label="New directory" onClick={() => setOpen("directory")}>
            <Icon name="plus" />
            <span class="word">Directory</span>
          </button>
        </>
      )}
      {can.write && at && (
        <button type="button" aria-label="Restore all of this directory" onClick={() => setOpen("rollback")}>
          <Icon name="restore" />
          <span class="word">Restore all</span>
        </button>
      )}
      <button type="button" class="to-trash" aria-label="Trash" onClick={openTrash}>
        <Icon name="bin" />
        <span class="word">Trash</span>
      </button>
      <Menu
        label="More for this directory"
        items={[
          ["download", "Download as zip", whole("download")],
          can.share && ["share", "Share…", whole("share")],
          ["bin", "Trash", openTrash],
          ["pin", "Snapshots…", () => setOpen("snapshots")],
          ["clock", "Policies…", () => setOpen("policies")],
        ]}
      >
        <Icon name="more" />
        <span class="word">More</span>
      </Menu>
      {Open && <Open path={path} at={at} onClose={() => setOpen(undefined)} />}
    </>
  );
}
