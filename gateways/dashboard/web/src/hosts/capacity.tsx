// The space of the disks, by storage class.

import type { Cluster, Disk } from "../api/types";
import { Bar, Card, Empty, Legend } from "../ui/parts";
import { bytes, count, counted } from "../words";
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
        <p class="quiet">{`${bytes(space.used)} used · ${count(alive)} of ${counted(disks.length, "bucket")} reached`}</p>
      </div>
    );
  }
  const legend: [string, string][] = [
    [`used ${space.level}`, `${bytes(space.used)} used`],
    ["free", `${bytes(space.free)} free`],
  ];
  if (space.closed > 0) legend.push(["closed", `${bytes(space.closed)} not available: ${space.why}`]);
  return (
    <div class="stack">
      <div class="apart">
        <h3>{name}</h3>
        <span class="quiet">{`${count(alive)} of ${counted(disks.length, "disk")} alive, ${count(writable)} taking new blocks`}</span>
      </div>
      <RoomBar disks={disks} />
      <Legend of={legend} />
    </div>
  );
}

export function Capacity({ cluster }: { cluster: Cluster }) {
  return (
    <Card title="On the disks" note="With parity and copies.">
      {cluster.classes.map(({ storage_class, name, alive, writable }) => {
        const disks = cluster.block_services.filter((disk) => disk.storage_class === storage_class);
        return <Class key={storage_class} name={name} alive={alive} writable={writable} disks={disks} />;
      })}
      {cluster.classes.length === 0 && <Empty>No disk has registered yet.</Empty>}
    </Card>
  );
}
