// What can be done with one name or several: download, share, rename, move and delete.

import type { ComponentChildren } from "preact";
import { useEffect, useLayoutEffect, useRef, useState } from "preact/hooks";
import { ShareDialog } from "../access/links";
import { Failure, failure, get, send, url } from "../api/request";
import type { Entry, Instant } from "../api/types";
import { Ask } from "../ui/ask";
import { Dialog } from "../ui/dialog";
import { say, Trouble } from "../ui/states";
import { bytes, count, counted } from "../words";
import { child, nameOf, parent, pathText } from "./paths";
import { Picker } from "./picker";

/** A request takes at most 100 moves and 64 KiB, and a path can be long. */
const MOVES_AT_ONCE = 20;
/** Proxies refuse longer addresses. */
const ADDRESS_LENGTH_MAX = 8000;

export type Verb = "download" | "share" | "rename" | "move" | "delete";
type Target = Pick<Entry, "path" | "kind">;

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
const inWords = (targets: Target[]) => (targets.length === 1 && targets[0] ? nameOf(targets[0].path) : counted(targets.length, "item"));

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
    let reason = "";
    for (let start = 0; start < left.length; start += atOnce) {
      if (!isOpen.current) throw new Failure("cancelled", "cancelled");
      const some = left.slice(start, start + atOnce);
      const refused = await step(some);
      reason ||= refused[0]?.error ?? "";
      kept.push(...some.filter(({ path }) => refused.some((one) => one.path === path)));
      setLeft(kept.concat(left.slice(start + atOnce)));
    }
    if (kept.length > 0) throw new Failure(kept.length === 1 ? reason : `${reason}. ${count(kept.length - 1)} more failed`, "refused");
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
    return `Deleted ${inWords(targets)}.`;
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
    const [refused] = await move([{ from: first.path, to: child(parent(first.path), name) }], said);
    if (refused) throw new Failure(refused.error, "refused");
    onDone();
    return `Renamed ${old} to ${name}.${[...said].join("")}`;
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
    return `Moved ${inWords(targets)} to ${pathText(to)}.${[...said].join("")}`;
  };
  return (
    <Ask title={`Move ${inWords(targets)}`} verb="Move here" act={act} onClose={onClose}>
      <Picker path={to} without={new Set(targets.map(({ path }) => path))} onPick={setTo} />
      {progress}
    </Ask>
  );
}

export function useActions(): [Act, ComponentChildren] {
  const [wish, setWish] = useState<Wish>();
  const [trouble, setTrouble] = useState("");
  const act: Act = (wish) => {
    const [first] = wish.targets;
    if (wish.verb !== "download") return setWish(wish);
    if (!first) return;
    download(wish, first).catch((error) => {
      say("");
      setTrouble(failure(error).message);
    });
  };
  const first = wish?.targets[0];
  if (!wish || !first) {
    const report = trouble && (
      <Dialog title="Nothing was downloaded" onClose={() => setTrouble("")}>
        <Trouble text={trouble} />
      </Dialog>
    );
    return [act, report];
  }
  const onClose = () => setWish(undefined);
  if (wish.verb === "share") return [act, <ShareDialog key="share" path={first.path} at={wish.at} onClose={onClose} />];
  const Form = wish.verb === "rename" ? Rename : wish.verb === "move" ? Move : Remove;
  return [act, <Form key={wish.verb} targets={wish.targets} first={first} onDone={() => wish.onDone?.()} onClose={onClose} />];
}
