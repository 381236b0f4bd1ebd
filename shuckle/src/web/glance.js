// The tiles: the cluster at a glance.

import { bytes, count, counted } from "./words.js";
import { $, element, text } from "./elements.js";
import { isOver, room, shortage, spaceWords } from "./space.js";
import { SHARDS } from "./groups.js";

function tile(name, value, small, note, noteClass) {
  const node = $(`tile-${name}`);
  const wanted = element("span", "value", value);
  wanted.id = node.id;
  if (small) wanted.append(" ", element("small", "", small));
  if (!node.isEqualNode(wanted)) node.replaceWith(wanted);
  const noteNode = $(`tile-${name}-note`);
  noteNode.className = `note ${noteClass ?? ""}`.trim();
  text(noteNode, note);
}

export function showTiles(state) {
  const served = state.shards.filter((shard) => shard.state === "alive" || shard.state === "degraded").length;
  const degraded = state.shard_counts.degraded;
  tile("shards", count(served), `of ${SHARDS}`,
    served < SHARDS ? `${SHARDS - served} not served` : degraded ? `${degraded} without all replicas` : "all of them",
    served < SHARDS ? "bad" : degraded ? "warn" : "");

  const well = state.hosts.filter((host) => host.stores_alive === host.stores).length;
  const away = state.hosts.filter((host) => !host.alive).length;
  const draining = state.hosts.filter((host) => host.draining).length;
  const copies = state.hosts.length === 0 ? "none registered" : state.replicas === 1 ? "one copy of metadata" : `${state.replicas} copies of metadata`;
  tile("hosts", count(well), `of ${count(state.hosts.length)}`,
    away ? `${count(away)} down` : well < state.hosts.length ? `${count(state.hosts.length - well)} partly down` : draining ? `${draining} draining` : copies,
    well < state.hosts.length ? "bad" : draining ? "warn" : "");

  const disks = state.block_services;
  const over = disks.filter((disk) => isOver(disk)).length;
  const lost = disks.filter((disk) => disk.state === "lost").length - over;
  const stale = disks.filter((disk) => disk.state === "stale").length;
  const notes = [lost ? `${count(lost)} LOST` : "", stale ? `${count(stale)} down` : "",
    over ? `${count(over)} removed, nothing is on ${over === 1 ? "it" : "them"}` : ""].filter(Boolean);
  tile("disks", count(disks.length - lost - stale - over), `of ${count(disks.length)}`,
    notes.join(", ") || (disks.length ? "all of them" : "none registered"), lost ? "bad" : stale ? "warn" : "");

  const total = state.total;
  const space = room(disks);
  tile("space", bytes(space.used), "", spaceWords(space).slice(1).join(", "), shortage(space));
  const domains = state.failure_domains.length;
  const near = state.janitor.under_spread;
  // Until all hosts are upgraded, the two kinds are not counted apart.
  const kinds = near?.exposed == null ? [[near?.spans, "under-spread"]] : [[near.exposed, "exposed"], [near.crowded, "crowded"]];
  const spread = kinds.filter(([spans]) => spans > 0).map(([spans, word]) => `${count(spans)} ${word}`).join(" and ");
  tile("blocks", count(total.blocks), "",
    `on ${counted(domains, "failure domain")}${spread && `; spans: ${spread} of ${count(near.of)}`}`, near?.exposed ? "warn" : "");

  const coordinator = state.crossdir;
  tile("transactions", coordinator.address ? count(coordinator.transactions) : "–", "",
    coordinator.alive ? "the coordinator is ok" : "the coordinator has no leader",
    coordinator.alive ? "" : "bad");
}
