// Groups of replicas: the shards, the coordinator and the registry.

import { useState } from "preact/hooks";
import type { Cluster, Group } from "../api/types";
import { Card, Filter, type Mark, matches, Tag } from "../ui/parts";
import { Table } from "../ui/table";
import { bytes, count, joined, lastSeen } from "../words";

export const SHARDS = 256;

type Replica = Group["replicas"][number];

/** The worst state comes first. */
export const GROUP_MARKS: Record<Group["state"], Mark> = {
  stale: ["bad", "no leader"],
  degraded: ["warn", "degraded"],
  missing: ["plain", "not created"],
  alive: ["good", "ok"],
};

export const groupName = ({ shard }: Group) => (shard < SHARDS ? `shard ${shard}` : shard === SHARDS ? "coordinator" : "registry");

export const hostOf = (cluster: Cluster, store: string) => cluster.stores.find(({ id }) => id === store)?.host ?? store;

export function replicaWords({ alive, role, snapshot, lag, leaving }: Replica): string {
  const progress = snapshot !== undefined ? `snapshot ${snapshot} %` : lag && `${count(lag)} behind`;
  return joined([!alive && "down", role !== "voter" && role, progress, leaving && "leaving"]);
}

/** What the cluster is about to change about a group; empty if nothing. */
export function change(cluster: Cluster, group: Group): string {
  const coming = group.coming.map((store) => hostOf(cluster, store)).join(", ");
  const leaving = joined(group.replicas.map((replica) => replica.leaving && hostOf(cluster, replica.store)));
  const move =
    coming && leaving
      ? `moving from ${leaving} to ${coming}`
      : coming
        ? `adding a replica on ${coming}`
        : leaving && `removing the replica on ${leaving}`;
  // A preferred host that is away leads again once it is back, so nothing changes before.
  const next = group.preferred !== group.leader && cluster.stores.find(({ id, alive }) => id === group.preferred && alive);
  return joined([move, next && `${next.host} is about to become the leader`], "; ");
}

function Replicas({ cluster, group }: { cluster: Cluster; group: Group }) {
  const level = ({ alive, role, leaving }: Replica) =>
    !alive ? "bad" : role === "leader" ? "good" : role === "learner" || leaving ? "warn" : "plain";
  return (
    <span class="tags">
      {group.replicas.map((replica) => (
        <Tag key={replica.store} mark={[level(replica), joined([hostOf(cluster, replica.store), replicaWords(replica)], ": ")]} />
      ))}
    </span>
  );
}

export function Groups({ cluster }: { cluster: Cluster }) {
  const [filter, setFilter] = useState("");
  const words = (group: Group) => [
    groupName(group),
    GROUP_MARKS[group.state][1],
    change(cluster, group) && "moving",
    ...group.replicas.flatMap((replica) => [hostOf(cluster, replica.store), replica.store, replicaWords(replica)]),
  ];
  const isWanted = (group: Group) => (/^\d+$/.test(filter) ? group.shard === Number(filter) : !filter || matches(filter, words(group)));
  const order = (group: Group) => Object.keys(GROUP_MARKS).indexOf(group.state);
  const rows = [...cluster.groups, ...cluster.shards].filter(isWanted).sort((a, b) => order(a) - order(b));
  return (
    <Card
      title="Replicas"
      note={`Replicas per metadata group: ${cluster.replicas}.`}
      tools={<Filter label="Shard, host or state" value={filter} onInput={setFilter} />}
    >
      <Table
        label="Replicas"
        rows={rows}
        first={6}
        id={(group) => group.shard}
        empty="No group matches the filter."
        columns={[
          ["Group", groupName, "short"],
          ["State", (group) => <Tag mark={GROUP_MARKS[group.state]} />],
          ["Replicas", (group) => <Replicas cluster={cluster} group={group} />, "wide"],
          ["Changes", (group) => change(cluster, group), "wide"],
          ["Term", (group) => count(group.term), "number"],
          ["Applied index", (group) => count(group.applied_index), "number"],
          ["Log", (group) => bytes(group.log_bytes), "number"],
          ["Leader seen", (group) => lastSeen(group.last_seen_ms_ago), "number"],
        ]}
      />
    </Card>
  );
}
