// Restores a name at once if it is free, and asks first if another file has it.

import type { ComponentChildren } from "preact";
import { useState } from "preact/hooks";
import { changed } from "../api/load";
import { failure, send } from "../api/request";
import type { Instant } from "../api/types";
import { Ask } from "../ui/ask";
import { Dialog } from "../ui/dialog";
import { useFocusHeir } from "../ui/focus";
import { Icon } from "../ui/icon";
import { say, Trouble } from "../ui/states";
import { counted } from "../words";
import { child, nameOf, parent } from "./paths";
import { restoredTop, undoRestore } from "./undo";

interface Wish {
  path: string;
  at: Instant | null;
}

/** `isTaken` says that the name is known to have a newer version. */
export type Restore = (wish: Wish, isTaken?: boolean) => Promise<void>;

export function useRestore(): [Restore, ComponentChildren] {
  const [taken, setTaken] = useState<Wish>();
  const [troubles, setTroubles] = useState<string[]>([]);
  const run = async (body: Wish & { replace?: boolean; to?: string }) => {
    const { path, files, directories, refused, existed, parents } = await send("post", "/files/restore", { body });
    setTroubles(refused);
    if (refused.length > 0) return "";
    const text = `Restored ${nameOf(path)}${directories > 0 ? ` with ${counted(files, "file")}` : ""}.`;
    return existed && !body.replace
      ? text
      : { text, undo: undoRestore([{ path: restoredTop(path, parents), at: null, replaced: existed }]) };
  };
  const restore: Restore = async (wish, isTaken) => {
    if (isTaken) return setTaken(wish);
    try {
      say(await run(wish));
    } catch (error) {
      const { code, message } = failure(error);
      if (code === "exists") setTaken(wish);
      else setTroubles([message]);
    }
    changed();
  };
  const ask = (wish: Wish) => {
    const act = (field: (name: string) => string) =>
      run(field("name") ? { ...wish, to: child(parent(wish.path), field("name")) } : { ...wish, replace: true });
    return (
      <Ask title={`Restore ${nameOf(wish.path)}`} verb="Restore" act={act} onClose={() => setTaken(undefined)}>
        <p>This name is in use. Restoring replaces the current version, which stays in history, so you can restore it later.</p>
        <label>
          Or keep both, and restore it under this name
          <input name="name" pattern="[^\/]+" title="A name without a slash" autocomplete="off" />
        </label>
      </Ask>
    );
  };
  const report = troubles.length > 0 && (
    <Dialog title="Some items could not be restored" onClose={() => setTroubles([])}>
      {troubles.map((text) => (
        <Trouble key={text} text={text} />
      ))}
    </Dialog>
  );
  return [restore, taken ? ask(taken) : report];
}

export function RestoreButton({ path, at, isTaken, restore }: Wish & { isTaken?: boolean; restore: Restore }) {
  const [isBusy, setBusy] = useState(false);
  const click = async () => {
    if (isBusy) return;
    setBusy(true);
    await restore({ path, at }, isTaken);
    setBusy(false);
  };
  return (
    <button ref={useFocusHeir()} type="button" class="small" aria-label={`Restore ${nameOf(path)}`} aria-disabled={isBusy} onClick={click}>
      <Icon name="restore" />
      Restore
    </button>
  );
}
