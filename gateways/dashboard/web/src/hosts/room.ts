// The state of a disk in one word, and how the space of disks is divided.

import type { Disk } from "../api/types";
import type { Level, Mark } from "../ui/parts";
import { bytes, counted, joined } from "../words";

const isLeaving = (disk: Disk) => disk.flags.includes("DECOMMISSIONED");

/** The disk is lost and removed, and all of its blocks are on other disks: nothing is left to do. */
export const isOver = (disk: Disk) => disk.state === "lost" && isLeaving(disk) && disk.emptying === "empty";

export const isAway = (disk: Disk) => disk.state === "lost" || disk.state === "stale";

const isFull = (disk: Disk) => disk.capacity_bytes > 0 && disk.available_bytes === 0;

export function diskMark(disk: Disk): Mark {
  if (isOver(disk)) return ["plain", "removed"];
  if (disk.state === "lost") return ["bad", "lost"];
  if (disk.state === "stale") return ["warn", "down"];
  if (disk.state === "failing") return ["warn", "failing"];
  if (isLeaving(disk)) return disk.emptying === "empty" ? ["plain", "empty"] : ["warn", "draining"];
  if (disk.read_only) return ["plain", "read-only"];
  if (disk.state === "restricted") return ["plain", disk.flags.includes("NO_WRITE") ? "writes disabled" : "reads disabled"];
  return isFull(disk) ? ["warn", "full"] : ["good", "ok"];
}

/** The worst comes first. */
export const rank = (level: Level) => ["bad", "warn", "good", "plain"].indexOf(level);

const takesBlocks = (disk: Disk) => !(isAway(disk) || isLeaving(disk) || disk.read_only || disk.flags.includes("NO_WRITE"));

export interface Room {
  capacity: number;
  used: number;
  free: number;
  /** The reserve, files of other programs, and what is not used of a disk that takes no new blocks. */
  closed: number;
  /** The reasons for `closed`, in words. */
  why: string;
  /** The registry calls disks nearly full below a tenth, and new blocks avoid disks below a twentieth. */
  level: Level;
}

export function room(disks: Disk[]): Room {
  let [capacity, open, used, free, reserve] = [0, 0, 0, 0, 0];
  const shut = new Map<string, [disks: number, bytes: number]>();
  for (const disk of disks.filter((disk) => !isOver(disk))) {
    capacity += disk.capacity_bytes;
    used += disk.used_bytes;
    if (takesBlocks(disk)) {
      open += disk.capacity_bytes;
      free += disk.available_bytes;
      reserve += Math.max(0, disk.capacity_bytes - disk.used_bytes - disk.available_bytes);
    } else {
      const [, word] = diskMark(disk);
      const [number, size] = shut.get(word) ?? [0, 0];
      shut.set(word, [number + 1, size + Math.max(0, disk.capacity_bytes - disk.used_bytes)]);
    }
  }
  const reasons = [...shut].map(([word, [number, size]]) => `${counted(number, "disk")} ${word} (${bytes(size)})`);
  const why = joined([...reasons, reserve > 0 && `non-EggsFS data and reserved space${shut.size > 0 ? ` (${bytes(reserve)})` : ""}`]);
  const level = free >= open / 10 ? "plain" : free >= open / 20 ? "warn" : "bad";
  return { capacity, used, free, closed: Math.max(0, capacity - used - free), why, level };
}

export const unusedWords = ({ free, closed }: Room) => joined([`${bytes(free)} free`, closed > 0 && `${bytes(closed)} not available`]);

export const roomWords = (space: Room) => joined([`${bytes(space.used)} used`, unusedWords(space)]);
