// How much more the cluster can store, and the space of the disks by storage class.

import type { CanStore, Cluster, Disk } from "../api/types";
import { Bar, Card, Empty, Figure, Legend } from "../ui/parts";
import { bytes, count, counted, joined } from "../words";
import { room, roomWords } from "./room";

export function RoomBar({ disks }: { disks: Disk[] }) {
  const space = room(disks);
  const parts: [string, number][] = [
    [`used ${space.level}`, space.used],
    ["free", space.free],
    ["closed", space.closed],
  ];
  return <Bar parts={parts} whole={space.capacity} label={roomWords(space)} />;
}

function Class({ name, alive, writable, disks }: { name: string; alive: number; writable: number; disks: Disk[] }) {
  const space = room(disks);
  if (disks.every((disk) => disk.flags.includes("BUCKET"))) {
    return (
      <div class="stack">
        <h3>{name}</h3>
        <p class="quiet">{`${bytes(space.used)} used · ${count(alive)} of ${counted(disks.length, "bucket")} reachable`}</p>
      </div>
    );
  }
  const legend: [string, string][] = [
    [`used ${space.level}`, `${bytes(space.used)} used`],
    ["free", `${bytes(space.free)} unused`],
  ];
  if (space.closed > 0) legend.push(["closed", `${bytes(space.closed)} not available: ${space.why}`]);
  return (
    <div class="stack">
      <div class="apart">
        <h3>{name}</h3>
        <span class="quiet">{`${count(alive)} of ${counted(disks.length, "disk")} online, ${count(writable)} writable`}</span>
      </div>
      <RoomBar disks={disks} />
      <Legend of={legend} />
    </div>
  );
}

/** The registry calls the cluster nearly full below one part in this many. */
const NEARLY_FULL_PARTS = 10;

export function Storable({ of }: { of: CanStore }) {
  if (of.layout === null) return <Figure label="Can store" value="No large files" note={of.text} level="bad" />;
  const isNearlyFull = of.bytes < of.capacity_bytes / NEARLY_FULL_PARTS;
  const note = joined([`more, with the current ${of.layout} layout`, isNearlyFull && "nearly full"]);
  return <Figure label="Can store" value={bytes(of.bytes)} note={note} level={isNearlyFull ? "warn" : "plain"} />;
}

export function Capacity({ cluster }: { cluster: Cluster }) {
  return (
    <Card title="Disk capacity" note="The bars include parity and copies.">
      {cluster.can_store && cluster.classes.length > 0 && (
        <dl class="figures">
          <Storable of={cluster.can_store} />
        </dl>
      )}
      {cluster.classes.map(({ storage_class, name, alive, writable }) => {
        const disks = cluster.block_services.filter((disk) => disk.storage_class === storage_class);
        return <Class key={storage_class} name={name} alive={alive} writable={writable} disks={disks} />;
      })}
      {cluster.classes.length === 0 && <Empty>No disk has registered yet.</Empty>}
    </Card>
  );
}
