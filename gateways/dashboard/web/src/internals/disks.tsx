// Disks, failure domains and mounts as tables. Those in trouble come first.

import { useState } from "preact/hooks";
import type { Cluster, Disk, Mount } from "../api/types";
import { RoomBar } from "../hosts/capacity";
import { diskMark, isOver, rank, room, roomWords } from "../hosts/room";
import { Card, Filter, type Mark, matches, Sentence, Tag } from "../ui/parts";
import { Table } from "../ui/table";
import { byName, bytes, count, counted, joined, lastSeen } from "../words";

export const diskErrors = (disk: Disk) =>
  joined([disk.io_errors && counted(disk.io_errors, "I/O error"), disk.reported_blocks && counted(disk.reported_blocks, "bad block")]);

export const diskWords = (disk: Disk) => [
  ...[disk.id, disk.class_name, disk.failure_domain, disk.host, disk.address, disk.path, disk.problem],
  ...[diskMark(disk)[1], ...disk.flags],
];

function Space({ disks, more }: { disks: Disk[]; more?: string }) {
  return (
    <>
      <RoomBar disks={disks} />
      <small>{joined([roomWords(room(disks)), more])}</small>
    </>
  );
}

function Where({ disk }: { disk: Disk }) {
  return (
    <>
      {disk.path}
      <small>{joined([disk.host, disk.address, disk.failure_domain, disk.class_name])}</small>
      <small>
        <Sentence text={joined([disk.problem, isOver(disk) ? "the disk holds no data" : disk.repair], "; ")} />
      </small>
    </>
  );
}

export function Disks({ cluster }: { cluster: Cluster }) {
  const [filter, setFilter] = useState("");
  const rows = cluster.block_services
    .filter((disk) => matches(filter, diskWords(disk)))
    .sort((a, b) => rank(diskMark(a)[0]) - rank(diskMark(b)[0]) || byName(a.host, b.host) || byName(a.path, b.path));
  const dead = (disk: Disk) => (disk.dead_bytes > 0 ? `${bytes(disk.dead_bytes)} waiting to be freed` : "");
  return (
    <Card title="Disks" tools={<Filter label="Id, host, path or flag" value={filter} onInput={setFilter} />}>
      <Table
        label="Disks"
        rows={rows}
        id={(disk) => disk.id}
        empty={filter ? "No disk matches the filter." : "No disk has registered yet."}
        columns={[
          ["Id", (disk) => <code>{disk.id}</code>, "short"],
          ["State", (disk) => <Tag mark={diskMark(disk)} />],
          ["Where", (disk) => <Where disk={disk} />, "wide"],
          ["Space", (disk) => !isOver(disk) && <Space disks={[disk]} more={dead(disk)} />, "wide"],
          ["Flags and errors", (disk) => joined([...disk.flags, diskErrors(disk)])],
          ["Blocks", (disk) => count(disk.blocks), "number"],
          ["Last seen", (disk) => lastSeen(disk.last_seen_ms_ago), "number"],
        ]}
      />
    </Card>
  );
}

export function Domains({ cluster }: { cluster: Cluster }) {
  const away = (domain: Cluster["failure_domains"][number]) => domain.block_services - domain.alive;
  const disks = (name: string) => cluster.block_services.filter((disk) => disk.failure_domain === name);
  return (
    <Card title="Failure domains">
      <Table
        label="Failure domains"
        rows={cluster.failure_domains.toSorted((a, b) => away(b) - away(a) || byName(a.name, b.name))}
        first={6}
        id={(domain) => domain.name}
        empty="None yet."
        columns={[
          ["Domain", (domain) => domain.name],
          ["Disks online", (domain) => <Tag mark={[away(domain) ? "warn" : "plain", `${domain.alive} of ${domain.block_services}`]} />],
          ["Space", (domain) => <Space disks={disks(domain.name)} />, "wide"],
        ]}
      />
    </Card>
  );
}

const mountMark = (mount: Mount): Mark => (!mount.alive ? ["warn", "down"] : mount.errors > 0 ? ["warn", "errors"] : ["good", "ok"]);

export function Mounts({ cluster }: { cluster: Cluster }) {
  return (
    <Card title="Mounts">
      <Table
        label="Mounts"
        rows={cluster.mounts.toSorted((a, b) => rank(mountMark(a)[0]) - rank(mountMark(b)[0]))}
        id={(mount) => `${mount.host} ${mount.mountpoint}`}
        empty="Nothing is mounted."
        columns={[
          ["Host", (mount) => mount.host],
          ["State", (mount) => <Tag mark={mountMark(mount)} />],
          ["Mountpoint", (mount) => joined([mount.mountpoint, mount.last_error], ": "), "wide"],
          ["Source", (mount) => <code>{mount.source}</code>, "wide"],
          ["Version", (mount) => mount.version, "short"],
          ["Pending requests", (mount) => count(mount.waiting), "number"],
          ["Errors", (mount) => count(mount.errors), "number"],
          ["Last seen", (mount) => lastSeen(mount.last_seen_ms_ago), "number"],
        ]}
      />
    </Card>
  );
}
