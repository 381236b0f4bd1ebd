// What the janitor does.

import type { Cluster, Task } from "../api/types";
import { Bar, Card, Tag } from "../ui/parts";
import { Table } from "../ui/table";
import { bytes, count, counted, duration, joined, lastSeen, SECOND } from "../words";

type Janitor = Cluster["janitor"];

const HOSTS_NAMED_MAX = 6;

export const isDiskRepair = (task: Task) => task.kind === "repair" && task.about !== "";
export const isDone = (task: Task) => isDiskRepair(task) && task.least_redundancy === null;

function janitorWords({ host, alive, janitors, last_seen_ms_ago }: Janitor): string {
  const idle = "repair, scrubbing and garbage collection are not running";
  if (!host) return `No janitor (maintenance service) has registered: ${idle}.`;
  if (!alive) return `The janitor (maintenance service) on ${host} was last seen ${lastSeen(last_seen_ms_ago)}: ${idle}.`;
  if (janitors.length < 2) return `The janitor (maintenance service) runs on ${host}.`;
  const hosts = (all: typeof janitors) => (all.length > HOSTS_NAMED_MAX ? counted(all.length, "host") : joined(all.map((one) => one.host)));
  const stuck = hosts(janitors.filter((one) => one.stuck));
  return `Janitors (maintenance services) run on ${hosts(janitors.filter((one) => one.shares))}${stuck && `; repairs fail or are slow on ${stuck}`}.`;
}

function collectionWords({ collection }: Janitor): string {
  if (!collection) return "";
  const words = joined([
    `${bytes(collection.freed_bytes)} freed`,
    `${bytes(collection.due_bytes)} waiting to be freed`,
    collection.pinned_bytes > 0 && `${bytes(collection.pinned_bytes)} kept only by snapshots`,
    collection.falls_behind && `${duration(collection.seconds_late * SECOND)} behind`,
    collection.paused ? "paused" : collection.seconds_left && `done in ${duration(collection.seconds_left * SECOND)}`,
  ]);
  return `Garbage collection: ${words}.`;
}

export function Progress({ task }: { task: Task }) {
  const [done, total] = task.bytes_total > 0 ? [task.bytes_done, task.bytes_total] : [task.spans_done, task.spans_total];
  const words = joined([
    task.bytes_total > 0 ? `${bytes(task.bytes_done)} of ${bytes(task.bytes_total)}` : task.bytes_done > 0 && bytes(task.bytes_done),
    task.bytes_per_second > 0 && `${bytes(task.bytes_per_second)}/s`,
    task.seconds_left && `${duration(task.seconds_left * SECOND)} left`,
  ]);
  return (
    <>
      {total > 0 && <Bar parts={[[isDone(task) ? "good" : "used", done]]} whole={total} label={`${task.kind}: ${words}`} />}
      <small>{words}</small>
    </>
  );
}

function canLose(task: Task) {
  if (task.spans_lost > 0) return <Tag mark={["bad", `${count(task.spans_lost)} lost`]} />;
  // The risk is not known before the janitor has found something on the disk.
  if (!isDiskRepair(task) || isDone(task) || task.spans_total === 0) return null;
  const isAtRisk = task.least_redundancy === 0 && task.spans_total > task.spans_done;
  return <Tag mark={[isAtRisk ? "bad" : "plain", `${task.least_redundancy}`]} />;
}

function state(task: Task): string {
  if (task.state) return task.state;
  if (isDone(task)) return "the disk is empty";
  const collects = task.kind === "collect";
  if (task.spans_total > 0) return `${count(task.spans_done)} of ${counted(task.spans_total, collects ? "item" : "file span")}`;
  return collects ? "nothing to free" : "scanning the disk";
}

export function Maintenance({ cluster: { janitor, block_services } }: { cluster: Cluster }) {
  const about = (task: Task) =>
    joined([block_services.find((disk) => disk.id === task.about)?.host, task.name || task.about || "everything"], ": ");
  return (
    <Card title="Maintenance" note={joined([janitorWords(janitor), collectionWords(janitor)], " ")}>
      <Table
        label="Tasks"
        rows={janitor.tasks.toSorted((a, b) => Number(isDone(a)) - Number(isDone(b)))}
        id={(task) => `${task.kind} ${task.about}`}
        empty="The janitor has no task."
        columns={[
          ["Task", (task) => <Tag mark={[isDone(task) ? "good" : isDiskRepair(task) ? "warn" : "plain", task.kind]} />],
          ["Target", about, "wide"],
          ["Progress", (task) => task.bytes_done + task.spans_total > 0 && <Progress task={task} />, "wide"],
          ["Redundancy left", canLose, "number"],
          ["State", state, "wide"],
        ]}
      />
      {janitor.jobs.length > 0 && (
        <Table
          label="Jobs"
          rows={janitor.jobs}
          id={(job) => job.id}
          empty=""
          columns={[
            ["Job", (job) => `${job.kind} ${job.id}`, "short"],
            ["Path", (job) => job.path, "wide"],
            ["State", (job) => (job.done ? "done" : "under way")],
            ["Files", (job) => count(job.files_done), "number"],
            ["Failed", (job) => count(job.files_failed), "number"],
            ["Bytes", (job) => bytes(job.bytes_done), "number"],
          ]}
        />
      )}
    </Card>
  );
}
