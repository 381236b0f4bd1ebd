// Directories of the cluster that are mounted on hosts.

import { ago, count, counted } from "./words.js";
import { $, element, folder, text } from "./elements.js";
import { cell, common, few, fillParts, gather, longest, ROWS_MAX, sumOf } from "./rows.js";

const isOk = (mount) => mount.alive && mount.errors === 0;
const mark = (mount) => !mount.alive ? ["warn", "down"] : mount.errors > 0 ? ["warn", "errors"] : ["good", "ok"];
const state = (mount) => cell("State", element("span", `tag ${mark(mount)[0]}`, mark(mount)[1]), "nowrap");

// Hosts of an earlier version know of no mounts.
export function showMounts({ mounts = [] }) {
  $("mounts-card").hidden = mounts.length === 0;
  const sorted = [...mounts].sort((a, b) => isOk(a) - isOk(b));
  const parts = gather(sorted, (mount) => (isOk(mount) ? "ok" : null), few());
  const missing = fillParts($("mounts").tBodies[0], parts, ROWS_MAX, (mount) => `${mount.host} ${mount.mountpoint}`, (mount) => {
    const where = element("div", "", folder(mount.mountpoint));
    if (mount.last_error) where.append(element("small", "", mount.last_error));
    return element("tr", "",
      state(mount),
      cell("Host", mount.host),
      cell("Mountpoint", where, "where"),
      cell("Source", element("code", "", mount.source)),
      cell("Version", mount.version, "nowrap"),
      cell("Waiting", count(mount.waiting), "number"),
      cell("Errors", count(mount.errors), "number"),
      cell("Last seen", ago(mount.last_seen_ms_ago), "nowrap"));
  }, (all, button) => element("tr", "",
    state(all[0]),
    cell("Host", common(all, "host", "hosts")),
    cell("Mounts", button(counted(all.length, "mount"))),
    cell("Source", common(all, "source", "sources")),
    cell("Version", common(all, "version", "versions"), "nowrap"),
    cell("Waiting", count(sumOf(all, "waiting")), "number"),
    cell("Errors", "0", "number"),
    cell("Last seen", ago(longest(all)), "nowrap")));
  text($("mounts-note"), missing ? `${count(missing)} more are not shown.` : "");
}
