// The map of the 256 shards, and what it shows when something is pointed at.

import { ago, bytes, count } from "./words.js";
import { $, element, text } from "./elements.js";
import { change, GROUP_TAGS, hostOf, leaderHost, replicaWords, SHARDS } from "./groups.js";

let shards = [];

export function showShards(state) {
  shards = state.shards;
  const names = state.hosts.map((host) => host.name);
  const grid = $("grid");
  while (grid.children.length < SHARDS) {
    const node = element("div", "cell missing");
    node.dataset.shard = `${grid.children.length}`;
    grid.append(node);
  }
  shards.forEach((shard, i) => {
    const node = grid.children[i];
    const faded = node.classList.contains("faded") ? " faded" : "";
    const className = `cell ${shard.state}${faded}`;
    if (node.className !== className) node.className = className;
    node.dataset.host = `${Math.max(0, names.indexOf(leaderHost(shard))) % 6}`;
  });
  const { alive, degraded, stale, missing } = state.shard_counts;
  grid.setAttribute("aria-label", `${SHARDS} shards: ${alive - degraded} served, ${degraded} of the others with fewer replicas or moving, ${stale} without a leader, ${missing} not created`);
}

function showTip(event) {
  const node = event.target.closest("[data-shard]");
  const shard = node && shards[Number(node.dataset.shard)];
  const tip = $("tip");
  if (!shard) { tip.hidden = true; return; }
  const lines = [`Shard ${shard.shard}: ${GROUP_TAGS[shard.state]?.[1] ?? shard.state}`];
  if (shard.state !== "missing") {
    for (const replica of shard.replicas) lines.push([hostOf(replica.store), replicaWords(replica)].filter(Boolean).join(": "));
    if (change(shard)) lines.push(change(shard));
    lines.push(`${count(shard.weight)} directories (16 files count as one)`,
      `applied index ${count(shard.applied_index)}, log ${bytes(shard.log_bytes)}`,
      shard.last_seen_ms_ago === null ? "no leader seen yet" : `leader last seen ${ago(shard.last_seen_ms_ago)}`);
  }
  text(tip, lines.join("\n"));
  tip.hidden = false;
  const box = node.getBoundingClientRect();
  const left = Math.min(box.left, document.documentElement.clientWidth - tip.offsetWidth - 8);
  tip.style.left = `${Math.max(8, left) + scrollX}px`;
  tip.style.top = `${box.bottom + 6 + scrollY}px`;
}

function highlight(event) {
  const host = event?.target.closest("tr")?.dataset.host;
  [...$("grid").children].forEach((node, i) => {
    node.classList.toggle("faded", host !== undefined && (!shards[i] || leaderHost(shards[i]) !== host));
  });
}

$("grid").addEventListener("pointerover", showTip);
$("grid").addEventListener("pointerdown", showTip);
// A finger leaves when it is lifted, so the tip stays until something else is touched.
$("grid").addEventListener("pointerleave", (event) => { if (event.pointerType !== "touch") $("tip").hidden = true; });
document.addEventListener("pointerdown", (event) => { if (!$("grid").contains(event.target)) $("tip").hidden = true; });
document.addEventListener("keydown", (event) => { if (event.key === "Escape") $("tip").hidden = true; });
$("hosts").addEventListener("pointerover", highlight);
$("hosts").addEventListener("pointerleave", () => highlight());
