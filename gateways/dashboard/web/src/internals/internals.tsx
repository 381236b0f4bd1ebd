// The tab for those who operate or build EggsFS: shards, replicas, stores, the coordinator and the janitor.

import type { Cluster } from "../api/types";
import { Storable } from "../hosts/capacity";
import { isOver, room, unusedWords } from "../hosts/room";
import { Card, Facts, Figure } from "../ui/parts";
import { Table } from "../ui/table";
import { bytes, count, counted, duration, joined } from "../words";
import { Disks, Domains, Mounts } from "./disks";
import { Groups, SHARDS } from "./groups";
import { Maintenance } from "./maintenance";
import { Shards } from "./shards";
import { Leaders, Stores } from "./stores";
import "./internals.css";

function spread({ janitor: { under_spread: near } }: Cluster): string {
  if (!near?.spans) return "";
  // Until all hosts are upgraded, the two kinds are not counted apart.
  const kinds = joined(
    [
      near.exposed && `${count(near.exposed)} at risk if one domain fails`,
      near.crowded && `${count(near.crowded)} safe but with blocks sharing a domain`,
    ],
    " and ",
  );
  return `; file spans: ${kinds || `${count(near.spans)} with blocks sharing a domain`}, out of ${count(near.of)}`;
}

function Glance({ cluster }: { cluster: Cluster }) {
  const { alive: served, degraded } = cluster.shard_counts;
  const { hosts, block_services: disks, crossdir } = cluster;
  const well = hosts.filter((host) => host.stores_alive === host.stores).length;
  const away = hosts.filter((host) => !host.alive).length;
  const partly = hosts.length - well - away;
  const draining = hosts.filter((host) => host.draining).length;
  const hostsNote = joined([away && `${away} down`, partly > 0 && `${partly} partly down`, draining && `${draining} draining`]);
  const over = disks.filter(isOver).length;
  const lost = cluster.block_service_counts.lost - over;
  const down = cluster.block_service_counts.stale;
  const space = room(disks);
  return (
    <dl class="figures">
      <Figure
        label="Shards served"
        value={`${served} of ${SHARDS}`}
        note={served < SHARDS ? `${SHARDS - served} not served` : degraded ? `${degraded} without all replicas` : "all of them"}
        level={served < SHARDS ? "bad" : degraded ? "warn" : "plain"}
      />
      <Figure
        label="Hosts ok"
        value={`${count(well)} of ${count(hosts.length)}`}
        note={hostsNote || `${counted(cluster.replicas, "copy", "copies")} of metadata`}
        level={well < hosts.length ? "bad" : draining ? "warn" : "plain"}
      />
      <Figure
        label="Disks ok"
        value={`${count(disks.length - lost - down - over)} of ${count(disks.length)}`}
        note={joined([lost && `${count(lost)} lost`, down && `${count(down)} down`, over && `${count(over)} removed`]) || "all of them"}
        level={lost ? "bad" : down ? "warn" : "plain"}
      />
      {cluster.can_store && <Storable of={cluster.can_store} />}
      <Figure
        label="Space used"
        value={bytes(space.used)}
        note={cluster.can_store ? "with parity and copies" : unusedWords(space)}
        level={cluster.can_store ? "plain" : space.level}
      />
      <Figure
        label="Blocks stored"
        value={count(cluster.total.blocks)}
        note={`on ${counted(cluster.failure_domains.length, "failure domain")}${spread(cluster)}`}
        level={cluster.janitor.under_spread?.exposed ? "warn" : "plain"}
      />
      <Figure
        label="Transactions"
        value={crossdir.address ? count(crossdir.transactions) : "–"}
        note={crossdir.alive ? "in flight" : "the coordinator has no leader"}
        level={crossdir.alive ? "plain" : "bad"}
      />
    </dl>
  );
}

function Coordinator({ cluster: { crossdir, registry, access, ...cluster } }: { cluster: Cluster }) {
  const plain = access.plain_connections;
  return (
    <Card title="Registry and coordinator">
      <Facts
        of={[
          ["Cluster", <code key="id">{cluster.cluster_id}</code>],
          ["Version", `${cluster.version}, up ${duration(cluster.uptime_ms)}`],
          ["Registry's leader", registry.here ? "this host" : registry.leader || "none"],
          ["Coordinator's leader", crossdir.address ? `${crossdir.address}, ${crossdir.alive ? "serving" : "down"}` : "none"],
          ["Access", joined([counted(access.users, "user"), counted(access.invitations, "open invitation")])],
          ["Unencrypted", plain > 0 && counted(plain, "connection")],
        ]}
      />
      <Table
        label="Slow transactions"
        rows={crossdir.slow_transactions}
        id={(one) => one.transaction}
        empty="No transaction is slow."
        columns={[
          ["Transaction", (one) => <code>{one.transaction}</code>],
          ["Kind", (one) => one.kind],
          ["Age", (one) => duration(one.age_ms), "number"],
          ["Current step", (one) => one.step, "wide"],
        ]}
      />
    </Card>
  );
}

export function Internals({ cluster }: { cluster: Cluster }) {
  return (
    <>
      <Glance cluster={cluster} />
      <div class="columns">
        <Shards cluster={cluster} />
        <Coordinator cluster={cluster} />
      </div>
      <Maintenance cluster={cluster} />
      <Leaders cluster={cluster} />
      <Groups cluster={cluster} />
      <Stores cluster={cluster} />
      <Disks cluster={cluster} />
      <Domains cluster={cluster} />
      {cluster.mounts.length > 0 && <Mounts cluster={cluster} />}
    </>
  );
}
