// Groups of replicas: shards, the coordinator and the registry.

import { ago, bytes, count, counted, NAMED_MAX, ranges } from "./words.js";
import { $, element, text } from "./elements.js";
import { ALIKE_MAX, cell, fillParts, gather, longest, more, ROWS_MAX, sumOf } from "./rows.js";

export const SHARDS = 256;
// The number of rows without a filter.
const GROUPS_MAX = 12;

// The stores by id, for the names of their hosts.
let stores = new Map();

export function learnStores(state) {
  stores = new Map(state.stores.map((store) => [store.id, store]));
}

export const hostOf = (store) => stores.get(store)?.host ?? store;
export const leaderHost = (group) => (group.leader ? hostOf(group.leader) : undefined);

export const GROUP_TAGS = {
  alive: ["good", "ok"], degraded: ["warn", "degraded"], stale: ["bad", "no leader"], missing: ["", "not created"],
};

const GROUP_ORDER = ["stale", "degraded", "missing", "alive"];

export function groupName(group) {
  return group.shard === 256 ? "coordinator" : group.shard === 257 ? "registry" : `shard ${group.shard}`;
}

export function replicaWords(replica) {
  const words = [];
  if (!replica.alive) words.push("down");
  if (replica.role !== "voter") words.push(replica.role);
  if (replica.snapshot !== undefined) words.push(`snapshot ${replica.snapshot} %`);
  else if (replica.lag) words.push(`${count(replica.lag)} behind`);
  if (replica.leaving) words.push("leaving");
  return words.join(", ");
}

function replicaChip(replica) {
  const kind = !replica.alive ? "bad" : replica.role === "leader" ? "good" : replica.role === "learner" || replica.leaving ? "warn" : "";
  const words = replicaWords(replica);
  const chip = element("span", "chip", element("span", `tag ${kind}`, hostOf(replica.store)), words ? element("small", "", ` ${words}`) : null);
  chip.title = replica.store;
  return chip;
}

// What the cluster is about to change about a group; empty if nothing.
export function change(group) {
  const coming = group.coming.map(hostOf);
  const leaving = group.replicas.filter((replica) => replica.leaving).map((replica) => hostOf(replica.store));
  const words = [];
  if (coming.length && leaving.length) words.push(`moves from ${leaving.join(", ")} to ${coming.join(", ")}`);
  else if (coming.length) words.push(`gets a replica on ${coming.join(", ")}`);
  else if (leaving.length) words.push(`leaves ${leaving.join(", ")}`);
  // A preferred host that is away leads again once it is back, so nothing changes before.
  if (group.preferred && group.preferred !== group.leader && stores.get(group.preferred)?.alive) {
    words.push(`${hostOf(group.preferred)} is about to lead`);
  }
  return words.join("; ");
}

function groupRow(group) {
  const [tagClass, word] = GROUP_TAGS[group.state] ?? ["", group.state];
  const chips = element("span", "", ...group.replicas.map(replicaChip));
  return element("tr", "",
    cell("State", element("span", `tag ${tagClass}`, word), "nowrap"),
    cell("Group", groupName(group), "nowrap"),
    cell("Replicas", group.replicas.length ? chips : "–"),
    cell("Changes", change(group) || "none"),
    cell("Term", count(group.term), "number"),
    cell("Applied", count(group.applied_index), "number"),
    cell("Log", bytes(group.log_bytes), "number nowrap"),
    cell("Leader last seen", ago(group.last_seen_ms_ago), "nowrap"));
}

const awayHosts = (group) => group.replicas.filter((replica) => !replica.alive).map((replica) => hostOf(replica.store)).sort();

// One row for shards with the same state, the same hosts away and the same changes.
function groupsRow(all, button) {
  const [tagClass, word] = GROUP_TAGS[all[0].state] ?? ["", all[0].state];
  const numbers = all.map((group) => group.shard);
  const name = element("div", "", button(`${all.length === SHARDS ? "all " : ""}${counted(all.length, "shard")}`));
  if (all.length < SHARDS) name.append(element("small", "quiet block", ranges(numbers, 4)));
  const away = awayHosts(all[0]);
  const others = [...new Set(all.flatMap((group) => group.replicas.map((replica) => hostOf(replica.store))))].filter((host) => !away.includes(host)).sort();
  const chips = away.map((host) => element("span", "chip", element("span", "tag bad", host), element("small", "", " down")));
  if (others.length > NAMED_MAX) chips.push(`on ${counted(others.length, away.length ? "other host" : "host")}`);
  else chips.push(...others.map((host) => element("span", "chip", element("span", "tag", host))));
  return element("tr", "",
    cell("State", element("span", `tag ${tagClass}`, word), "nowrap"),
    cell("Group", name),
    cell("Replicas", chips.length ? element("span", "", ...chips) : "–"),
    cell("Changes", change(all[0]) || "none"),
    cell("Term", "", "blank"),
    cell("Applied", "", "blank"),
    cell("Log", bytes(sumOf(all, "log_bytes")), "number nowrap"),
    cell("Leader last seen", ago(longest(all)), "nowrap"));
}

export function showGroups(state) {
  const groups = [...state.groups, ...state.shards];
  const wanted = $("group-filter").value.trim().toLowerCase();
  const number = /^\d+$/.test(wanted) ? Number(wanted) : null;
  const words = (group) => [groupName(group), GROUP_TAGS[group.state]?.[1] ?? "", change(group) ? "moving" : "",
    ...group.replicas.flatMap((replica) => [hostOf(replica.store), replica.store, replicaWords(replica)])];
  const matches = (group) => !wanted || (number !== null ? group.shard === number : words(group).some((word) => word.toLowerCase().includes(wanted)));
  const order = (group) => GROUP_ORDER.indexOf(group.state);
  const found = groups.filter(matches).sort((a, b) => order(a) - order(b));
  // With a filter, every matching group has its own row.
  const says = (group) => (wanted || group.shard >= SHARDS ? null : [group.state, ...awayHosts(group), change(group)].join(" "));
  const missing = fillParts($("groups").tBodies[0], gather(found, says, ALIKE_MAX), wanted ? ROWS_MAX : GROUPS_MAX,
    (group) => `${group.shard}`, groupRow, groupsRow);
  text($("groups-note"), missing ? more(missing) : found.length === 0 ? "No group matches the filter." : "");
}
