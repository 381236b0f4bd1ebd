// What the janitor does.

import { ago, bytes, count, counted, percent, span } from "./words.js";
import { $, element, folder, progress, text } from "./elements.js";
import { ALIKE_MAX, cell, fill, fillParts, gather, ROWS_MAX, sumOf } from "./rows.js";

const HOSTS_NAMED_MAX = 6;

const isDiskRepair = (task) => task.kind === "repair" && task.about !== "";
// On a disk under repair there are spans that cannot lose another block; `eggsctl repairs` shows 0 under CAN LOSE.
const isAtRisk = (task) => isDiskRepair(task) && task.least_redundancy === 0 && task.spans_total > task.spans_done + task.spans_lost;

// What a task is about: a disk with its place, a directory, or everything.
function about(task, state) {
  const disk = state.block_services.find((disk) => disk.id === task.about);
  const name = element("div", "", task.name ? folder(task.name) : task.about || "everything");
  if (disk) name.append(element("small", "", `${disk.failure_domain}, ${disk.address}`));
  return cell(disk ? "Disk" : "About", name, "where");
}

// The space of deleted files: what came back, and what will. Null: no janitor has reported it.
function collectionWords(collection) {
  if (!collection) return "";
  const parts = [`${bytes(collection.freed_bytes)} freed`, `${bytes(collection.due_bytes)} due`];
  if (collection.pinned_bytes > 0) parts.push(`${bytes(collection.pinned_bytes)} kept only by snapshots`);
  if (collection.falls_behind) parts.push(`${span(collection.seconds_late * 1000)} behind`);
  if (collection.paused) parts.push("paused");
  else if (collection.seconds_left) parts.push(`done in ${span(collection.seconds_left * 1000)}`);
  return `Space of deleted files: ${parts.join(", ")}`;
}

// The janitors that share the work, and those that cannot.
function janitorWords({ host, janitors }) {
  if (janitors.length < 2) return `janitor on ${host}`;
  const hosts = (all) => (all.length > HOSTS_NAMED_MAX ? counted(all.length, "host") : all.map((one) => one.host).join(", "));
  const stuck = janitors.filter((one) => one.stuck);
  const sharing = janitors.filter((one) => one.shares);
  const words = `${sharing.length === 1 ? "janitor" : "janitors"} on ${hosts(sharing)}`;
  return stuck.length > 0 ? `${words}; repairs fail on ${hosts(stuck)}` : words;
}

export function showMaintenance(state) {
  const janitor = state.janitor;
  const who = !janitor.host ? "no janitor has registered: nothing is repaired, checked or erased"
    : janitor.alive ? janitorWords(janitor)
    : `the janitor on ${janitor.host} was last seen ${ago(janitor.last_seen_ms_ago)}: nothing is repaired, checked or erased`;
  text($("upkeep-note"), who);
  $("upkeep-note").className = janitor.alive ? "quiet" : "quiet warn";
  text($("collection"), collectionWords(janitor.collection));
  $("tasks").hidden = janitor.tasks.length === 0;
  const isDone = (task) => isDiskRepair(task) && task.least_redundancy === null;
  const parts = gather(janitor.tasks, (task) => (isDone(task) ? "done" : null), ALIKE_MAX);
  fillParts($("tasks").tBodies[0], parts, ROWS_MAX, (task) => `${task.kind} ${task.about}`, (task) => {
    const [done, total] = task.bytes_total > 0 ? [task.bytes_done, task.bytes_total] : [task.spans_done, task.spans_total];
    const words = task.bytes_total > 0 ? `${bytes(task.bytes_done)} of ${bytes(task.bytes_total)}` : task.bytes_done > 0 ? bytes(task.bytes_done) : "";
    const repair = isDiskRepair(task);
    const empty = isDone(task);
    // The risk is not known before the janitor has found something on the disk.
    const risk = task.spans_lost > 0 ? `LOST ${count(task.spans_lost)}`
      : repair && !empty && task.spans_total > 0 ? count(task.least_redundancy) : "–";
    const collects = task.kind === "collect";
    const items = task.spans_total > 0 ? `${count(task.spans_done)} of ${counted(task.spans_total, collects ? "name" : "span")}` : "";
    return element("tr", "",
      cell("Task", element("span", `tag ${empty ? "good" : repair ? "warn" : ""}`, task.kind), "nowrap"),
      about(task, state),
      cell("Progress", total > 0 ? element("div", "", progress(percent(done, total), task.kind), element("small", "", words)) : element("span", "quiet", words || "–"), `space ${total > 0 || words ? "" : "blank"}`),
      cell("Rate", task.bytes_per_second > 0 ? `${bytes(task.bytes_per_second)}/s` : "–", `number nowrap ${task.bytes_per_second > 0 ? "" : "blank"}`),
      cell("Left", task.seconds_left === null ? "–" : span(task.seconds_left * 1000), `number nowrap ${task.seconds_left === null ? "blank" : ""}`),
      cell("Can lose", element("span", task.spans_lost > 0 || isAtRisk(task) ? "tag bad" : "", risk), `number ${risk === "–" ? "blank" : ""}`),
      cell("State", task.state || (empty ? "the disk is empty" : items || (collects ? "nothing is due" : "scanning the disk"))));
  }, (all, button) => element("tr", "",
    cell("Task", element("span", "tag good", "repair"), "nowrap"),
    cell("Disks", button(counted(all.length, "disk"))),
    cell("Progress", element("div", "", progress(100, "repair"), element("small", "", bytes(sumOf(all, "bytes_done")))), "space"),
    cell("Rate", "–", "number blank"),
    cell("Left", "–", "number blank"),
    cell("Can lose", "–", "number blank"),
    cell("State", "the disks are empty")));
  $("jobs").hidden = janitor.jobs.length === 0;
  fill($("jobs").querySelector("tbody"), janitor.jobs, (job) => `${job.id}`, (job) => element("tr", "",
    cell("Job", `${job.kind} ${job.id}`, "nowrap"),
    cell("Path", element("code", "", job.path)),
    cell("State", job.done ? "done" : "under way"),
    cell("Files", count(job.files_done), "number"),
    cell("Failed", count(job.files_failed), "number"),
    cell("Bytes", bytes(job.bytes_done), "number")));
}
