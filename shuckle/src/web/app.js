// The dashboard: fetches the cluster's state every two seconds and shows it. Each part of the page has a file of its own.

import { $, text } from "./elements.js";
import { narrow, opened } from "./rows.js";
import { showHealth } from "./health.js";
import { showTiles } from "./glance.js";
import { learnEmptied, showCapacity } from "./space.js";
import { showCoordinator } from "./coordinator.js";
import { learnStores, showGroups } from "./groups.js";
import { showShards } from "./shards.js";
import { showBalance } from "./balance.js";
import { showHosts, showStores } from "./hosts.js";
import { showMaintenance } from "./maintenance.js";
import { showDisks } from "./disks.js";
import { showMounts } from "./mounts.js";

const REFRESH_MS = 2000;
const TIMEOUT_MS = 5000;
// The page does not load itself again before it has been open for this long.
const RELOAD_MS = 60_000;

// Lets the arrow keys scroll a table that is wider than the page.
function reachWide() {
  for (const box of document.querySelectorAll(".scroll")) {
    const wide = box.scrollWidth > box.clientWidth;
    if (wide === box.hasAttribute("tabindex")) continue;
    for (const [name, value] of [["tabindex", "0"], ["role", "group"], ["aria-label", "table, wider than the page"]]) {
      if (wide) box.setAttribute(name, value);
      else box.removeAttribute(name);
    }
  }
}

let latest = null;
let version;
let heardAt = 0;
let lostSince = 0;

function show(state) {
  // A page on a wall is never closed, so it loads the new version after an upgrade. Not more often than RELOAD_MS:
  // hosts of two versions may answer in turn.
  version ??= state.version;
  if (version !== state.version && performance.now() > RELOAD_MS) location.reload();
  latest = state;
  learnEmptied(state);
  learnStores(state);
  showHealth(state);
  showTiles(state);
  showShards(state);
  showBalance(state);
  showHosts(state);
  showGroups(state);
  showStores(state);
  showCapacity(state);
  showCoordinator(state);
  showMaintenance(state);
  showDisks(state);
  showMounts(state);
  reachWide();
  text($("updated"), `updated ${new Date().toLocaleTimeString()}, every ${REFRESH_MS / 1000} s`);
}

function lost(error) {
  document.body.dataset.state = "away";
  lostSince ||= Date.now();
  $("lost-connection").hidden = false;
  const heard = heardAt ? `What is shown is from ${new Date(heardAt).toLocaleTimeString()}.` : "There was no answer yet.";
  text($("lost-detail"), `${heard} Trying again every ${REFRESH_MS / 1000} s (${error.message || error}).`);
  const pill = $("health");
  pill.dataset.level = "away";
  text(pill, "no connection");
  document.title = "no connection – EggsFS";
}

async function refresh() {
  const response = await fetch("/api/v1/cluster", { cache: "no-store", signal: AbortSignal.timeout(TIMEOUT_MS) });
  // The cluster was closed while this page was shown.
  if (response.status === 401 || response.status === 403) throw new Error("the cluster is closed: open this page on one of its hosts");
  const state = await response.json();
  if (!response.ok) throw new Error(state.error ?? `answer ${response.status}`);
  heardAt = Date.now();
  lostSince = 0;
  document.body.dataset.state = "live";
  $("lost-connection").hidden = true;
  show(state);
}

async function run() {
  for (;;) {
    try { await refresh(); } catch (error) { lost(error); }
    await new Promise((resolve) => setTimeout(resolve, REFRESH_MS));
    // A hidden page asks for nothing.
    while (document.hidden) {
      await new Promise((resolve) => document.addEventListener("visibilitychange", resolve, { once: true }));
    }
  }
}

$("group-filter").addEventListener("input", () => latest && showGroups(latest));
$("filter").addEventListener("input", () => latest && showDisks(latest));
narrow.addEventListener("change", () => latest && show(latest));
document.addEventListener("click", (event) => {
  const id = event.target.closest("[data-opens]")?.dataset.opens;
  if (id === undefined) return;
  if (!opened.delete(id)) opened.add(id);
  show(latest);
});
run();
