// What can be done with one name or several: download, share, rename, move, delete and restore.

import type { ComponentChildren } from "preact";
import { useEffect, useLayoutEffect, useRef, useState } from "preact/hooks";
import { ShareDialog } from "../access/links";
import { changed } from "../api/load";
import { Failure, failure, get, send, url } from "../api/request";
import type { Entry, Instant } from "../api/types";
import { Ask } from "../ui/ask";
import { Dialog } from "../ui/dialog";
import { say, Trouble } from "../ui/states";
import { bytes, count, counted } from "../words";
import { child, nameOf, parent, pathText } from "./paths";
import { Picker } from "./picker";
import { checkRefusals, MOVES_AT_ONCE, inWords as pathsInWords, restoreAll, undoDeletion, undoMoves, undoRestore } from "./undo";

/** Proxies refuse longer addresses. */
const ADDRESS_LENGTH_MAX = 8000;

export type Verb = "download" | "share" | "rename" | "move" | "delete" | "restore";
type Target = Pick<Entry, "path" | "kind"> & Partial<Pick<Entry, "at" | "replaced">>;

interface Wish {
  verb: Verb;
  /** At least one, and all in the same directory. */
  targets: Target[];
  at?: Instant;
  /** The targets are all that their directory has. */
  isAll?: boolean;
  onDone?: () => void;
}

export type Act = (wish: Wish) => void;

interface Props {
  targets: Target[];
  first: Target;
  onDone: () => void;
  onClose: () => void;
}

/** As the API writes it. */
const lastName = (path: string) => path.slice(path.lastIndexOf("/") + 1);
const inWords = (targets: Target[]) => pathsInWords(targets.map(({ path }) => path));

function save(address: string) {
  Object.assign(document.createElement("a"), { href: address, download: "" }).click();
}

async function download({ targets, at, isAll }: Wish, first: Target) {
  const isOne = targets.length === 1;
  if (isOne && first.kind === "file") return save(url("/files/content", { path: first.path, at }));
  const names = isAll ? undefined : targets.map(({ path }) => lastName(path)).join("/");
  const query = isOne && first.kind === "directory" ? { path: first.path, at } : { path: parent(first.path), at, names };
  const address = url("/files/zip", query);
  if (address.length > ADDRESS_LENGTH_MAX)
    throw new Failure("too many items are selected for one zip: select fewer, or the whole directory", "invalid");
  say("Preparing the zip…");
  // A browser would show a refusal only as a failed download.
  const size = await get("/files/zip", { ...query, check: true });
  save(address);
  say(`Downloading ${counted(size.files, "file")} (${bytes(size.bytes)}) as a zip.`);
}

/** Works through the targets while the dialog is open. After a failure, the next try has only those that are left. */
function useWork(targets: Target[], atOnce: number) {
  const [left, setLeft] = useState(targets);
  const isOpen = useRef(true);
  // The cleanup of a layout effect runs as the dialog closes. That of `useEffect` would wait for the next paint.
  useLayoutEffect(
    () => () => {
      isOpen.current = false;
    },
    [],
  );
  /** `step` returns the targets that were refused, each with the reason. */
  const work = async (step: (some: Target[]) => Promise<{ path: string; error: string }[]>) => {
    const kept: Target[] = [];
    const reasons: string[] = [];
    for (let start = 0; start < left.length; start += atOnce) {
      if (!isOpen.current) throw new Failure("cancelled", "cancelled");
      const some = left.slice(start, start + atOnce);
      const refused = await step(some);
      reasons.push(...refused.map(({ error }) => error));
      kept.push(...some.filter(({ path }) => refused.some((one) => one.path === path)));
      setLeft(kept.concat(left.slice(start + atOnce)));
    }
    checkRefusals(reasons);
  };
  const progress = targets.length > 1 && left.length < targets.length && (
    <p class="quiet">
      {count(targets.length - left.length)} of {count(targets.length)} done.
    </p>
  );
  return [work, progress] as const;
}

function Remove({ targets, onDone, onClose }: Props) {
  const [work, progress] = useWork(targets, 1);
  const remove = async () => {
    await work(async (some) => {
      for (const { path, kind } of some) await send("delete", "/files", { query: { path, recursive: kind === "directory" } });
      return [];
    });
    onDone();
    return { text: `Deleted ${inWords(targets)}.`, undo: undoDeletion(targets.map(({ path }) => path)) };
  };
  return (
    <Ask title={`Delete ${inWords(targets)}`} verb="Delete" isRisky act={remove} onClose={onClose}>
      <p>
        {targets.some(({ kind }) => kind === "directory") && "A directory is deleted with everything in it. "}
        You can restore {targets.length === 1 ? "it" : "them"} for as long as the directory keeps its history.
      </p>
      {progress}
    </Ask>
  );
}

/** Adds to `said` what the user should know about the new place. */
async function move(moves: { from: string; to: string }[], said: Set<string>) {
  const { refused, notes } = await send("post", "/files/move", { body: { moves } });
  for (const note of notes) said.add(` Note: ${note}.`);
  const taken = (from: string) => `there is already something named ${nameOf(moves.find((move) => move.from === from)?.to ?? from)}`;
  return refused.map(({ path, error, code }) => ({ path, error: code === "exists" ? taken(path) : error }));
}

function Rename({ first, onDone, onClose }: Props) {
  const old = nameOf(first.path);
  const input = useRef<HTMLInputElement>(null);
  // Typing replaces the name, and keeps its extension.
  useEffect(
    () => input.current?.setSelectionRange(0, first.kind === "file" && old.lastIndexOf(".") > 0 ? old.lastIndexOf(".") : old.length),
    [],
  );
  const rename = async (field: (name: string) => string) => {
    const name = field("name");
    if (name === old) return "";
    const said = new Set<string>();
    const moves = [{ from: first.path, to: child(parent(first.path), name) }];
    const [refused] = await move(moves, said);
    if (refused) throw new Failure(refused.error, "refused");
    onDone();
    return { text: `Renamed ${old} to ${name}.${[...said].join("")}`, undo: undoMoves(moves) };
  };
  return (
    <Ask title={`Rename ${old}`} verb="Rename" act={rename} onClose={onClose}>
      <label>
        New name
        <input ref={input} name="name" required pattern="[^\/]+" title="A name without a slash" autocomplete="off" defaultValue={old} />
      </label>
    </Ask>
  );
}

function Move({ targets, first, onDone, onClose }: Props) {
  const from = parent(first.path);
  const [to, setTo] = useState(from);
  const [work, progress] = useWork(targets, MOVES_AT_ONCE);
  const act = async () => {
    if (to === from) throw new Failure("choose another directory first", "invalid");
    const moveOf = ({ path }: Target) => ({ from: path, to: child(to, "") + lastName(path) });
    const said = new Set<string>();
    await work((some) => move(some.map(moveOf), said));
    onDone();
    return { text: `Moved ${inWords(targets)} to ${pathText(to)}.${[...said].join("")}`, undo: undoMoves(targets.map(moveOf)) };
  };
  return (
    <Ask title={`Move ${inWords(targets)}`} verb="Move here" act={act} onClose={onClose}>
      <Picker path={to} without={new Set(targets.map(({ path }) => path))} onPick={setTo} />
      {progress}
    </Ask>
  );
}

async function restore(targets: Target[]) {
  const { restored, refusals } = await restoreAll(targets.map(({ path, at, replaced }) => ({ path, at: at ?? null, replaced })));
  if (restored.length === 0) checkRefusals(refusals);
  const text =
    refusals.length > 0
      ? `Restored some items, but ${counted(refusals.length, "item")} failed: ${refusals[0]}`
      : `Restored ${inWords(targets)}.`;
  return { text, undo: restored.length > 0 ? undoRestore(restored) : undefined };
}

function Replace({ targets, onDone, onClose }: Props) {
  const act = async () => {
    const report = await restore(targets);
    onDone();
    return report;
  };
  return (
    <Ask title={`Restore ${inWords(targets)}`} verb="Restore" act={act} onClose={onClose}>
      <p>
        This replaces the current version of {inWords(targets.filter(({ replaced }) => replaced))}. Replaced versions stay in history, so
        you can restore them later.
      </p>
    </Ask>
  );
}

const FORMS = { rename: Rename, move: Move, delete: Remove, restore: Replace };

export function useActions(): [Act, ComponentChildren] {
  const [wish, setWish] = useState<Wish>();
  const [trouble, setTrouble] = useState<{ title: string; text: string }>();
  const fail = (title: string) => (error: unknown) => {
    say("");
    setTrouble({ title, text: failure(error).message });
  };
  const act: Act = (wish) => {
    const [first] = wish.targets;
    if (!first) return;
    if (wish.verb === "download") {
      download(wish, first).catch(fail("Nothing was downloaded"));
    } else if (wish.verb === "restore" && !wish.targets.some(({ replaced }) => replaced)) {
      wish.onDone?.();
      say(`Restoring ${inWords(wish.targets)}…`);
      restore(wish.targets).then(say, fail("Some items could not be restored")).finally(changed);
    } else {
      setWish(wish);
    }
  };
  const first = wish?.targets[0];
  if (!wish || !first || wish.verb === "download") {
    const report = trouble && (
      <Dialog title={trouble.title} onClose={() => setTrouble(undefined)}>
        <Trouble text={trouble.text} />
      </Dialog>
    );
    return [act, report];
  }
  const onClose = () => setWish(undefined);
  if (wish.verb === "share") return [act, <ShareDialog key="share" path={first.path} at={wish.at} onClose={onClose} />];
  const Form = FORMS[wish.verb];
  return [act, <Form key={wish.verb} targets={wish.targets} first={first} onDone={() => wish.onDone?.()} onClose={onClose} />];
}
