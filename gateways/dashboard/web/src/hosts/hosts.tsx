// Hosts as boxes, and their disks as bays. The URL has `disk` for the one that is open, and `find` for the filter.

import { useEffect, useState } from "preact/hooks";
import type { Action, Cluster, Disk, Host } from "../api/types";
import { diskErrors, diskWords } from "../internals/disks";
import { isDiskRepair, isDone, Progress } from "../internals/maintenance";
import { hostMark } from "../internals/stores";
import { link, type Params, replace } from "../route";
import { useCan } from "../shell/session";
import { Dialog } from "../ui/dialog";
import { Empty, Facts, Filter, Legend, type Mark, matches, Sentence, Tag } from "../ui/parts";
import { byName, bytes, count, counted, joined, lastSeen, percent } from "../words";
import { ActionButton } from "./action";
import { RoomBar } from "./capacity";
import { diskMark, isAway, isOver, rank, room, roomWords } from "./room";
import "./hosts.css";

/** A host with blocks but no metadata has no `host`. */
interface Box {
  name: string;
  host?: Host;
  disks: Disk[];
}

function boxMark({ host, disks }: Box): Mark {
  const own: Mark = host ? hostMark(host) : ["good", "ok"];
  const troubled = disks.map(diskMark).filter(([level]) => rank(level) < rank("good"));
  const [worst] = troubled.sort(([a], [b]) => rank(a) - rank(b));
  if (own[0] !== "good" || !worst) return own;
  return [worst[0], `${counted(troubled.filter(([, word]) => word === worst[1]).length, "disk")} ${worst[1]}`];
}

function boxesOf(cluster: Cluster): Box[] {
  const boxes = new Map<string, Box>(cluster.hosts.map((host) => [host.name, { name: host.name, host, disks: [] }]));
  for (const disk of cluster.block_services) {
    if (!boxes.has(disk.host)) boxes.set(disk.host, { name: disk.host, disks: [] });
    boxes.get(disk.host)?.disks.push(disk);
  }
  for (const box of boxes.values()) box.disks.sort((a, b) => byName(a.path, b.path));
  const ranked = [...boxes.values()].map((box) => ({ box, rank: rank(boxMark(box)[0]) }));
  return ranked.sort((a, b) => a.rank - b.rank || byName(a.box.name, b.box.name)).map(({ box }) => box);
}

/** The Tab key stops once in each host, and the arrow keys go from bay to bay. */
function walk(event: KeyboardEvent) {
  const bay = event.target as HTMLElement;
  const next = { ArrowRight: bay.nextElementSibling, ArrowLeft: bay.previousElementSibling }[event.key];
  if (next instanceof HTMLElement) next.focus();
}

/** A disk that was removed stays on the list until it is replaced or forgotten. */
function diskCount(disks: Disk[]): string {
  const removed = disks.filter(isOver).length;
  return joined([counted(disks.length - removed, "disk"), removed > 0 && `${count(removed)} removed`]);
}

/** A longer label loses its end. */
const LABEL_LETTERS_MAX = 10;

/** What tells the disks of a host apart: their paths without the directories that all have at the start and at the end. */
function bayLabels(disks: Disk[]): string[] {
  const paths = disks.map((disk) => (disk.path || disk.id).split("/").filter(Boolean));
  const haveSame = (at: number) => paths.every((path) => path.length > 1 && path.at(at) === paths[0]?.at(at));
  while (paths.length > 0 && haveSame(0)) for (const path of paths) path.shift();
  while (paths.length > 0 && haveSame(-1)) for (const path of paths) path.pop();
  return paths.map((path) => path.join("/"));
}

function HostBox({ box, isWanted, onOpen }: { box: Box; isWanted: (disk: Disk) => boolean; onOpen: (disk: Disk) => void }) {
  const { name, host, disks } = box;
  const space = room(disks);
  const removed = disks.find(isOver);
  const labels = bayLabels(disks);
  const letters = Math.min(LABEL_LETTERS_MAX, Math.max(0, ...labels.map((label) => label.length)));
  const about = [diskCount(disks), disks.length > 0 && `${bytes(space.used)} used`, disks.length > 0 && `${bytes(space.free)} free`];
  return (
    <li class="card box">
      <div class="apart">
        <h2>{name}</h2>
        <Tag mark={boxMark(box)} />
      </div>
      {disks.length > 0 && (
        <div class="bays" style={{ "--letters": letters }} role="toolbar" aria-label={`Disks of ${name}`} onKeyDown={walk}>
          {disks.map((disk, i) => {
            const [level, word] = diskMark(disk);
            const full = Math.round(percent(disk.used_bytes, disk.used_bytes + disk.available_bytes));
            const label = `${disk.path || disk.id}: ${word}${isAway(disk) ? "" : `, ${full} % full`}`;
            const classes = joined(["bay", level, isAway(disk) && "away", !isWanted(disk) && "faded"], " ");
            return (
              <button
                key={disk.id}
                type="button"
                class={classes}
                tabIndex={i ? -1 : 0}
                title={label}
                aria-label={label}
                onClick={() => onOpen(disk)}
              >
                <i style={{ height: `${full}%` }} />
                <span>{labels[i]}</span>
              </button>
            );
          })}
        </div>
      )}
      {host?.drain && <p class="quiet">{host.drain}</p>}
      {removed && (
        <p class="quiet">
          <Sentence text={`A disk was removed. Put a new one in, and run \`eggsctl disk replace ${removed.id}\` on this host.`} />
        </p>
      )}
      <div class="apart">
        <small>{joined(about, " · ")}</small>
        {useCan().administer && host && <ActionButton action={{ action: host.draining ? "undrain_host" : "drain_host", target: name }} />}
      </div>
    </li>
  );
}

/** A disk that works is drained first. It can be removed if the drain takes too long. */
function actionsFor(disk: Disk): Action["action"][] {
  if (!disk.flags.includes("DECOMMISSIONED")) return isAway(disk) ? ["remove_disk"] : ["drain_disk"];
  if (isAway(disk)) return disk.emptying === "empty" ? ["forget_disk"] : [];
  return disk.emptying === "empty" ? ["undrain_disk"] : ["undrain_disk", "remove_disk"];
}

function DiskDialog({ cluster, disk, onClose }: { cluster: Cluster; disk: Disk; onClose: () => void }) {
  const task = cluster.janitor.tasks.find((task) => isDiskRepair(task) && task.about === disk.id && !isDone(task));
  const sentence = (text?: string | null) => text && <Sentence text={text} />;
  return (
    <Dialog title={disk.path || disk.id} onClose={onClose}>
      {!isAway(disk) && <RoomBar disks={[disk]} />}
      <Facts
        of={[
          ["State", <Tag key="state" mark={diskMark(disk)} />],
          ["Problem", sentence(disk.problem)],
          ["Repair", sentence(disk.progress ?? disk.repair)],
          ["Progress", task && <Progress key="task" task={task} />],
          ["Space", !isOver(disk) && roomWords(room([disk]))],
          ["Blocks", count(disk.blocks)],
          ["Errors", diskErrors(disk)],
          ["Host", `${disk.host}, ${disk.address}`],
          ["Failure domain", disk.failure_domain],
          ["Class", disk.class_name],
          ["Last seen", lastSeen(disk.last_seen_ms_ago)],
          ["Id", <code key="id">{disk.id}</code>],
        ]}
      />
      <div class="tools end">
        {useCan().administer && actionsFor(disk).map((action) => <ActionButton key={action} action={{ action, target: disk.id }} />)}
      </div>
    </Dialog>
  );
}

export function Hosts({ cluster, params }: { cluster: Cluster; params: Params }) {
  const [filter, setFilter] = useState(params.find ?? "");
  useEffect(() => setFilter(params.find ?? ""), [params.find]);
  const isWanted = (disk: Disk) => !filter || matches(filter, diskWords(disk));
  const all = boxesOf(cluster);
  const boxes = all.filter((box) => matches(filter, [box.name]) || box.disks.some(isWanted));
  const open = cluster.block_services.find((disk) => disk.id === params.disk);
  const show = (disk?: Disk) => replace(link("hosts", { ...params, disk: disk?.id }));
  return (
    <>
      <div class="card-head">
        <div>
          <h2>{`${counted(all.length, "host")}, ${diskCount(cluster.block_services)}`}</h2>
          <Legend
            of={[
              ["good", "ok"],
              ["warn", "down, full or draining"],
              ["bad", "lost"],
              ["plain", "not in use"],
            ]}
          />
        </div>
        <Filter label="Host, disk or state" value={filter} onInput={setFilter} />
      </div>
      {boxes.length === 0 && <Empty>{filter ? "Nothing matches the filter." : "No host has registered yet."}</Empty>}
      <ul class="boxes" aria-label="Hosts">
        {boxes.map((box) => (
          <HostBox key={box.name} box={box} isWanted={isWanted} onOpen={show} />
        ))}
      </ul>
      {open && <DiskDialog cluster={cluster} disk={open} onClose={() => show()} />}
    </>
  );
}
