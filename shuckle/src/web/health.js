// The state of the cluster, and what needs attention.

import { counted, span } from "./words.js";
import { $, element, text, withCommands } from "./elements.js";
import { ALIKE_MAX, fillParts, gather, ROWS_MAX } from "./rows.js";

// These kinds have a reason for each disk. Many of them become one row.
const PER_DISK = { draining_disk: "draining", repairing_disk: "repairing" };

// Hosts of an earlier version say nothing of it.
function whoGetsIn(access) {
  if (access?.users === undefined) return "";
  const plain = access.plain_connections;
  return [counted(access.users, "user"), counted(access.invitations, "open invitation"),
    plain ? `${counted(plain, "connection")} in plain text` : ""].filter(Boolean).join(", ");
}

export function showHealth(state) {
  const word = state.health.state;
  const pill = $("health");
  pill.dataset.level = word;
  text(pill, word);
  document.title = word === "healthy" ? "EggsFS" : `${word} – EggsFS`;
  text($("can-lose"), state.can_lose ? `Can lose: ${state.can_lose.text}` : "");
  text($("cluster-id"), state.cluster_id);
  const registry = state.registry;
  const who = registry.here ? "this host leads the registry" : registry.leader ? `registry led by ${registry.leader}` : "";
  const about = [`up ${span(state.uptime_ms)}`, `version ${state.version}`, who, whoGetsIn(state.access)];
  text($("about"), about.filter(Boolean).join(" · "));
  document.body.dataset.trouble = registry.trouble ? "yes" : "no";
  $("trouble").hidden = !registry.trouble;
  text($("trouble-detail"), registry.trouble ? `${registry.trouble}. Below is what was known before.` : "");
  // Hosts of an earlier version do not say whether it is.
  $("open-cluster").hidden = state.access?.closed !== false;
  const reasons = state.health.reasons;
  $("problems").hidden = reasons.length === 0;
  $("problems").dataset.level = word;
  const parts = gather(reasons, (reason) => PER_DISK[reason.kind] ?? null, ALIKE_MAX + 1);
  fillParts($("reasons"), parts, ROWS_MAX, (reason) => reason.text, (reason) => {
    const item = element("li", reason.kind === "no_redundancy" ? "lost" : "", ...withCommands(reason.text));
    item.dataset.level = reason.state;
    return item;
  }, (all, button) => element("li", "", button(`${PER_DISK[all[0].kind]} ${counted(all.length, "disk")}`)));
}
