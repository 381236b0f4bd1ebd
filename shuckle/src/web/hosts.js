// Hosts, and the stores on them.

import { ago, bytes, count, counted, ranges } from "./words.js";
import { $, element, text } from "./elements.js";
import { cell, common, few, fillParts, gather, longest, ROWS_MAX, sumOf } from "./rows.js";
import { groupName, leaderHost } from "./groups.js";

const isClockOff = (milliseconds) => Math.abs(milliseconds) > 500;

function clock(milliseconds) {
  const off = isClockOff(milliseconds);
  const sign = milliseconds > 0 ? "+" : milliseconds < 0 ? "−" : "±";
  return element("span", off ? "tag bad" : "quiet", `${sign}${Math.abs(milliseconds)} ms`);
}

const hostRow = (name, leads, { replicas, log_bytes, clock_offset_ms, last_seen_ms_ago }) => element("tr", "",
  cell("Host", name),
  cell("Leads", leads),
  cell("Replicas", count(replicas), "number nowrap"),
  cell("Log", bytes(log_bytes), "number nowrap"),
  cell("Clock", clock(clock_offset_ms), "number nowrap"),
  cell("Last seen", ago(last_seen_ms_ago), "nowrap"));

export function showHosts(state) {
  const { hosts, shards } = state;
  const leads = (numbers, others) => {
    const runs = ranges(numbers);
    const few = numbers.filter((number, i) => number !== numbers[i - 1] + 1).length <= 3;
    return [numbers.length ? (few && numbers.length > 1 ? `shards ${runs}` : counted(numbers.length, "shard")) : "", ...others].filter(Boolean).join(", ") || "–";
  };
  const rows = hosts.map((host) => {
    const led = shards.filter((shard) => leaderHost(shard) === host.name);
    const seen = state.stores.filter((store) => store.host === host.name && store.last_seen_ms_ago !== null).map((store) => store.last_seen_ms_ago);
    return {
      ...host,
      shards: led.map((shard) => shard.shard),
      others: state.groups.filter((group) => leaderHost(group) === host.name).map(groupName),
      log_bytes: sumOf(led, "log_bytes"),
      last_seen_ms_ago: seen.length ? Math.min(...seen) : null,
    };
  });
  const isOk = (host) => host.stores_alive === host.stores && !host.draining && !isClockOff(host.clock_offset_ms);
  rows.sort((a, b) => isOk(a) - isOk(b));
  fillParts($("hosts").tBodies[0], gather(rows, (host) => (isOk(host) ? "ok" : null), few()), ROWS_MAX, (host) => host.name, (host) => {
    const name = element("div", "", element("strong", "", host.name));
    if (host.stores_alive < host.stores) name.append(" ", element("span", "tag bad", host.alive ? `${host.stores_alive} of ${host.stores} stores` : "down"));
    if (host.draining) name.append(" ", element("span", "tag warn", host.drain ? "draining" : "drained"));
    if (host.drain) name.append(element("small", "quiet block", host.drain));
    const row = hostRow(name, leads(host.shards, host.others), host);
    row.dataset.host = host.name;
    return row;
  }, (all, button) => hostRow(button(`${counted(all.length, "host")} ok`), leads(all.flatMap((host) => host.shards).sort((a, b) => a - b), all.flatMap((host) => host.others)), {
    replicas: sumOf(all, "replicas"),
    log_bytes: sumOf(all, "log_bytes"),
    clock_offset_ms: all.map((host) => host.clock_offset_ms).reduce((a, b) => (Math.abs(b) > Math.abs(a) ? b : a)),
    last_seen_ms_ago: longest(all),
  }));
  if (hosts.length === 0) {
    const nothing = element("td", "empty", "No host has registered yet.");
    nothing.colSpan = 6;
    $("hosts").tBodies[0].replaceChildren(element("tr", "", nothing));
  }
}

export function showStores(state) {
  text($("replicas-note"), state.replicas ? `${state.replicas} of each group` : "");
  const isOk = (store) => store.alive && !store.problem && !store.draining && !isClockOff(store.clock_offset_ms);
  const sorted = [...state.stores].sort((a, b) => isOk(a) - isOk(b));
  const mark = (store) => !store.alive ? ["bad", "down"] : store.problem ? ["warn", "problem"] : store.draining ? ["warn", "draining"] : ["good", "ok"];
  const says = (store) => isOk(store) ? "ok" : store.alive && !store.draining ? null : [store.host, ...mark(store), store.problem].join(" ");
  const parts = gather(sorted, says, few());
  const missing = fillParts($("stores").tBodies[0], parts, ROWS_MAX, (store) => store.id, (store) => {
    const [tagClass, word] = mark(store);
    const where = element("div", "", element("code", "", store.address));
    if (store.problem) where.append(element("span", "problem", store.problem));
    return element("tr", "",
      cell("State", element("span", `tag ${tagClass}`, word), "nowrap"),
      cell("Host", store.host),
      cell("Kind", store.kind),
      cell("Address", where, "where"),
      cell("Id", element("code", "", store.id), "nowrap"),
      cell("Replicas", count(store.replicas), "number"),
      cell("Leads", count(store.leaders), "number"),
      cell("Clock", clock(store.clock_offset_ms), "number nowrap"),
      cell("Last seen", ago(store.last_seen_ms_ago), "nowrap"));
  }, (all, button) => element("tr", "",
    cell("State", element("span", `tag ${mark(all[0])[0]}`, mark(all[0])[1]), "nowrap"),
    cell("Host", common(all, "host", "hosts")),
    cell("Kind", common(all, "kind", "kinds")),
    cell("Address", "", "blank"),
    cell("Stores", button(counted(all.length, "store"))),
    cell("Replicas", count(sumOf(all, "replicas")), "number"),
    cell("Leads", count(sumOf(all, "leaders")), "number"),
    cell("Clock", "", "blank"),
    cell("Last seen", ago(longest(all)), "nowrap")));
  text($("stores-note"), state.stores.length === 0 ? "No store has registered yet." : missing ? `${count(missing)} more are not shown.` : "");
}
