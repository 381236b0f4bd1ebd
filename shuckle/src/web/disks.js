// The table of disks.

import { ago, byName, bytes, count, counted } from "./words.js";
import { $, element, folder, text } from "./elements.js";
import { cell, common, few, fillParts, gather, longest, more, ROWS_MAX, sumOf } from "./rows.js";
import { closed, emptied, FULL, isOver, room, shortage, spaceBar, spaceWords } from "./space.js";

const STATE_TAGS = {
  lost: ["bad", "LOST"], stale: ["warn", "down"], failing: ["warn", "failing"],
  restricted: ["", "restricted"], ok: ["good", "ok"],
};

// Lets lines break between the words, not in them.
const unbroken = (words) => words.flatMap((word, i) => [element("span", "", i < words.length - 1 ? `${word} ·` : word), " "]);

// The space of one disk, or of several disks that are one row.
function diskSpace(disks, name) {
  const space = room(disks);
  if (space.capacity === 0) return cell("Space", element("span", "quiet", isOver(disks[0]) ? "–" : "unknown"), "space");
  const away = disks[0].state === "lost" || disks[0].state === "stale";
  const words = spaceWords(space).filter((_, i) => !away || i !== 1);
  const dead = sumOf(disks, "dead_bytes");
  if (dead > 0 && !away) words.push(`${bytes(dead)} not erased yet`);
  return cell("Space", element("div", "", spaceBar(space, name), element("small", "", ...unbroken(words))), "space");
}

// The state of a disk: the class of its mark, and the word.
function diskState(disk) {
  if (isOver(disk)) return ["", "removed"];
  if (disk.state === "ok" && closed(disk) === FULL) return ["warn", "full"];
  if (disk.state !== "restricted") return STATE_TAGS[disk.state] ?? ["", disk.state];
  if (disk.flags.includes("DECOMMISSIONED")) return emptied.has(disk.id) ? ["good", "empty"] : ["warn", "draining"];
  return ["", disk.read_only ? "read-only" : disk.flags.includes("NO_WRITE") ? "no new blocks" : "no reads"];
}

function diskProblem(disk) {
  const over = isOver(disk);
  const words = [disk.problem, over ? "nothing is on it any more" : disk.repair].filter(Boolean).join("; ");
  return words ? element("span", over ? "quiet block" : "problem", words) : null;
}

function diskFlags(disk) {
  // The state says that a disk is down.
  const marks = [...disk.flags.filter((flag) => flag !== "STALE"), ...(disk.read_only ? ["read-only"] : [])];
  const flags = element("span", "flags", ...marks.map((flag) => element("span", flag === "LOST" && !isOver(disk) ? "tag bad" : "tag", flag)));
  return cell("Flags", flags, marks.length ? "" : "blank");
}

function diskErrors(io, reported) {
  const words = [io ? counted(io, "I/O error") : "", reported ? counted(reported, "bad block") : ""].filter(Boolean);
  const tags = element("span", "flags", ...words.map((word) => element("span", "tag warn", word)));
  return cell("Errors", words.length ? tags : element("span", "quiet", "0"), `number ${words.length ? "" : "blank"}`);
}

function diskRow(disk) {
  const [tagClass, word] = diskState(disk);
  return element("tr", disk.state === "lost" && !isOver(disk) ? "lost" : "",
    cell("State", element("span", `tag ${tagClass}`, word), "nowrap"),
    cell("Id", element("code", "", disk.id), "nowrap"),
    cell("Class", disk.class_name),
    cell("Failure domain", disk.failure_domain),
    cell("Where", element("div", "", folder(disk.path || "–"), element("small", "", disk.address.startsWith(`${disk.host}:`) ? disk.address : `${disk.host}, ${disk.address}`), diskProblem(disk)), "where"),
    diskSpace([disk], disk.path || disk.id),
    cell("Blocks", count(disk.blocks), "number"),
    cell("Last seen", ago(disk.last_seen_ms_ago), "nowrap"),
    diskFlags(disk),
    diskErrors(disk.io_errors, disk.reported_blocks));
}

// Disks with the same words become one row: those that are ok and have room by class, the others by host and problem.
function diskSays(disk) {
  if (isOver(disk)) return "removed";
  if (disk.state === "ok") return shortage(room([disk])) ? null : `ok ${disk.class_name}`;
  return disk.state === "failing" ? null : [diskState(disk)[1], disk.address, disk.problem, ...disk.flags].join(" ");
}

function disksRow(all, button) {
  const [tagClass, word] = diskState(all[0]);
  return element("tr", all[0].state === "lost" && !isOver(all[0]) ? "lost" : "",
    cell("State", element("span", `tag ${tagClass}`, word), "nowrap"),
    cell("Disks", button(counted(all.length, "disk"))),
    cell("Class", common(all, "class_name", "classes")),
    cell("Failure domain", common(all, "failure_domain", "domains")),
    cell("Where", element("div", "", common(all, "address", "services"), isOver(all[0]) ? null : diskProblem(all[0])), "where"),
    diskSpace(all, counted(all.length, "disk")),
    cell("Blocks", count(sumOf(all, "blocks")), "number"),
    cell("Last seen", ago(longest(all)), "nowrap"),
    diskFlags(all[0]),
    diskErrors(sumOf(all, "io_errors"), sumOf(all, "reported_blocks")));
}

const STATE_ORDER = ["lost", "failing", "stale", "restricted", "ok"];

export function showDisks(state) {
  const disks = state.block_services;
  const wanted = $("filter").value.trim().toLowerCase();
  const matches = (disk) => !wanted || [disk.id, disk.class_name, disk.failure_domain, disk.host, disk.address, disk.path,
    disk.state, diskState(disk)[1], disk.problem, ...disk.flags].some((value) => value.toLowerCase().includes(wanted));
  // Full disks come before those with room, and disks that are removed and empty come last.
  const place = (disk) => isOver(disk) ? STATE_ORDER.length
    : STATE_ORDER.indexOf(disk.state) - (disk.state === "ok" && shortage(room([disk])) ? 0.5 : 0);
  const order = new Map(disks.map((disk) => [disk, place(disk)]));
  const found = disks.filter(matches).sort((a, b) =>
    order.get(a) - order.get(b) || byName(a.failure_domain, b.failure_domain) || byName(a.path, b.path) || (a.id < b.id ? -1 : 1));
  // With a filter, every matching disk has its own row.
  const parts = gather(found, wanted ? () => null : diskSays, few());
  const missing = fillParts($("disks").tBodies[0], parts, ROWS_MAX, (disk) => disk.id, diskRow, disksRow);
  text($("disks-note"), disks.length === 0 ? "No disk has registered yet."
    : found.length === 0 ? "No disk matches the filter." : missing ? more(missing) : "");
}
