// The space of disks: how much is used, free, and not available and why.

import { byName, bytes, count, counted, percent } from "./words.js";
import { $, element, part, text } from "./elements.js";
import { fill } from "./rows.js";

const DOMAINS_MAX = 12;
// Ids of disks that the janitor has emptied.
export let emptied = new Set();

export function learnEmptied(state) {
  const done = state.janitor.tasks.filter((task) => task.kind === "repair" && task.about && task.least_redundancy === null);
  emptied = new Set(done.map((task) => task.about));
}

// The disk is lost and removed, and all of its blocks are on other disks: nothing is left to do.
export const isOver = (disk) => disk.state === "lost" && disk.flags.includes("DECOMMISSIONED") && emptied.has(disk.id);

export const FULL = ["is full", "are full"];

// Why a disk takes no new blocks, in words for one disk and for several; null if it takes some.
export function closed(disk) {
  if (disk.state === "lost") return ["lost", "lost"];
  if (disk.state === "stale") return ["is down", "are down"];
  if (disk.flags.includes("DECOMMISSIONED")) return ["is being removed", "are being removed"];
  if (disk.read_only) return ["is read-only", "are read-only"];
  if (disk.flags.includes("NO_WRITE")) return ["takes no new blocks", "take no new blocks"];
  if (disk.capacity_bytes > 0 && disk.available_bytes === 0) return FULL;
  return null;
}

// How the space of some disks is divided: used, free for new blocks, and closed. Closed are the reserve, the files of
// other programs, and what is not used of a disk that is away or takes no new blocks.
export function room(disks) {
  const sum = { capacity: 0, open: 0, used: 0, free: 0, closed: 0, others: 0, why: new Map() };
  for (const disk of disks) {
    if (isOver(disk)) continue;
    const used = disk.used_bytes;
    const why = closed(disk);
    const free = why ? 0 : disk.available_bytes;
    const rest = Math.max(0, disk.capacity_bytes - used - free);
    sum.capacity += disk.capacity_bytes;
    sum.open += !why || why === FULL ? disk.capacity_bytes : 0;
    sum.used += used;
    sum.free += free;
    sum.closed += rest;
    if (!why) { sum.others += rest; continue; }
    const known = sum.why.get(why[0]) ?? { disks: 0, bytes: 0, many: why[1] };
    sum.why.set(why[0], { ...known, disks: known.disks + 1, bytes: known.bytes + rest });
  }
  return sum;
}

// The level of a warning about free space, for the disks that may take blocks. The registry calls them nearly full
// below a tenth, and new blocks avoid disks below a twentieth.
export const shortage = (space) => space.free >= space.open / 10 ? "" : space.free >= space.open / 20 ? "warn" : "bad";

// Used space is on the left, closed space on the right, and free space between them.
export function spaceBar(space, name) {
  const track = element("div", "bar");
  if (space.used > 0) track.append(part(percent(space.used, space.capacity), shortage(space)));
  if (space.closed > 0) {
    const shut = part(percent(space.closed, space.capacity));
    shut.className = "closed";
    track.append(shut);
  }
  track.setAttribute("role", "meter");
  track.setAttribute("aria-label", `space of ${name}`);
  track.setAttribute("aria-valuenow", percent(space.used, space.capacity).toFixed(0));
  track.setAttribute("aria-valuetext", spaceWords(space).join(", "));
  return track;
}

export function spaceWords(space) {
  const words = [`${bytes(space.used)} used`, `${bytes(space.free)} free`];
  if (space.closed > 0) words.push(`${bytes(space.closed)} not available`);
  return words;
}

// "1 disk lost (1.9 TiB), 2 disks are full (0 B)".
function closedWords(space) {
  const words = [...space.why].map(([one, { disks, bytes: shut, many }]) =>
    `${counted(disks, "disk")} ${disks === 1 ? one : many}${shut > 0 ? ` (${bytes(shut)})` : ""}`);
  if (space.others > 0) words.push(`other data and reserve (${bytes(space.others)})`);
  return words.join(", ");
}

// The words of a bar, each with its colour.
function spaceKey(space) {
  const kinds = ["used", "free", "closed"];
  return spaceWords(space).map((word, i) =>
    element("span", kinds[i] === "free" ? shortage(space) : "", element("i", `key ${kinds[i]}`), word));
}

export function showCapacity(state) {
  fill($("capacity"), state.classes, (one) => `${one.storage_class}`, (one) => {
    const disks = state.block_services.filter((disk) => disk.storage_class === one.storage_class);
    const space = room(disks);
    if (disks.every((disk) => disk.flags.includes("BUCKET"))) {
      return element("div", "class",
        element("div", "top", element("span", "name", one.name), element("span", "quiet", `${bytes(space.used)} used`)),
        element("p", "quiet", `${count(one.alive)} of ${counted(one.block_services, "bucket")} reached`));
    }
    const notes = [`${count(one.alive)} of ${counted(one.block_services, "disk")} alive`,
      `${count(one.writable)} ${one.writable === 1 ? "takes" : "take"} new blocks`];
    return element("div", "class",
      element("div", "top",
        element("span", "name", one.name),
        element("span", "quiet", `${bytes(space.capacity)} in all`)),
      spaceBar(space, `${one.name} disks`),
      element("p", "quiet legend", ...spaceKey(space)),
      element("p", "quiet", notes.join(" · ")),
      space.closed > 0 ? element("p", "quiet", `Not available: ${closedWords(space)}`) : null);
  });
  if (state.classes.length === 0) {
    $("capacity").replaceChildren(element("p", "empty", "No disk has registered yet."));
  }
  const away = (domain) => domain.block_services - domain.alive;
  const inDomain = new Map(state.failure_domains.map((domain) => [domain.name, []]));
  for (const disk of state.block_services) inDomain.get(disk.failure_domain)?.push(disk);
  const domains = [...state.failure_domains].sort((a, b) => away(b) - away(a) || byName(a.name, b.name));
  fill($("domains"), domains.slice(0, DOMAINS_MAX), (domain) => domain.name, (domain) => {
    const missing = away(domain);
    const space = room(inDomain.get(domain.name));
    return element("div", "domain",
      element("span", "name", domain.name),
      space.capacity > 0 ? spaceBar(space, domain.name) : element("span", "bar none"),
      element("span", missing ? "tag warn" : "quiet", `${count(domain.alive)} of ${count(domain.block_services)}`));
  });
  const more = domains.length - DOMAINS_MAX;
  const rest = domains.slice(DOMAINS_MAX).some(away) ? "with as many disks down or fewer" : "with all disks alive";
  text($("domains-note"), more > 0 ? `and ${count(more)} more, ${rest}` : domains.length ? "" : "None yet.");
}
