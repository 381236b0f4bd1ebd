// The buttons that act on the open directory.

import { useState } from "preact/hooks";
import { send } from "../api/request";
import type { Instant } from "../api/types";
import { useCan } from "../shell/session";
import { Ask } from "../ui/ask";
import { Icon } from "../ui/icon";
import { Menu } from "../ui/menu";
import type { Act } from "./actions";
import { child } from "./paths";
import { Policies } from "./policies";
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

const DIALOGS = { directory: NewDirectory, snapshots: Snapshots, policies: Policies };

export function Toolbar({ path, at, act }: { path: string; at?: Instant; act: Act }) {
  const can = useCan();
  const [open, setOpen] = useState<keyof typeof DIALOGS>();
  const Open = open && DIALOGS[open];
  const whole = (verb: "download" | "share") => () => act({ verb, targets: [{ path, kind: "directory" }], at });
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
      <Menu
        label="More for this directory"
        items={[
          ["download", "Download as zip", whole("download")],
          can.share && ["share", "Share…", whole("share")],
          ["pin", "Snapshots…", () => setOpen("snapshots")],
          ["clock", "Policies…", () => setOpen("policies")],
        ]}
      >
        <Icon name="more" />
        <span class="word">More</span>
      </Menu>
      {Open && <Open path={path} onClose={() => setOpen(undefined)} />}
    </>
  );
}
