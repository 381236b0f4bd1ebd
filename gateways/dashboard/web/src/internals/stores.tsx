// What each host leads, and the stores that hold the replicas.

import type { Cluster, Host, Store } from "../api/types";
import { rank } from "../hosts/room";
import { Card, type Mark, Tag } from "../ui/parts";
import { Table } from "../ui/table";
import { bytes, count, counted, joined, lastSeen, ranges, sum } from "../words";
import { groupName, SHARDS } from "./groups";

const CLOCK_OFFSET_MS_MAX = 500;
const isClockOff = (of: Host | Store) => Math.abs(of.clock_offset_ms) > CLOCK_OFFSET_MS_MAX;

function Clock({ of }: { of: Host | Store }) {
  const ms = of.clock_offset_ms;
  const words = `${ms > 0 ? "+" : ms < 0 ? "−" : "±"}${Math.abs(ms)} ms`;
  return isClockOff(of) ? <Tag mark={["bad", words]} /> : <span>{words}</span>;
}

export function hostMark(host: Host): Mark {
  if (!host.alive) return ["bad", "down"];
  if (host.stores_alive < host.stores) return ["bad", `${host.stores_alive} of ${host.stores} metadata stores up`];
  if (host.draining) return host.drain ? ["warn", "draining"] : ["plain", "drained"];
  return isClockOff(host) ? ["warn", "clock skew"] : ["good", "ok"];
}

function storeMark(store: Store): Mark {
  if (!store.alive) return ["bad", "down"];
  if (store.problem || isClockOff(store)) return ["warn", "problem"];
  return store.draining ? ["warn", "draining"] : ["good", "ok"];
}

export function Leaders({ cluster }: { cluster: Cluster }) {
  const stores = (host: Host) => cluster.stores.filter((store) => store.host === host.name);
  const led = (host: Host) => {
    const ids = new Set(stores(host).map((store) => store.id));
    return [...cluster.shards, ...cluster.groups].filter((group) => group.leader && ids.has(group.leader));
  };
  const leads = (host: Host) => {
    const groups = led(host);
    const shards = groups.map((group) => group.shard).filter((shard) => shard < SHARDS);
    const runs = ranges(shards);
    const words = shards.length > 1 && runs.length <= 3 ? `shards ${joined(runs)}` : shards.length > 0 && counted(shards.length, "shard");
    return joined([words, ...groups.filter((group) => group.shard >= SHARDS).map(groupName)]);
  };
  const seen = (host: Host) => {
    const times = stores(host).flatMap((store) => store.last_seen_ms_ago ?? []);
    return lastSeen(times.length ? Math.min(...times) : null);
  };
  return (
    <Card title="Leaders">
      <Table
        label="Leaders"
        rows={cluster.hosts.toSorted((a, b) => rank(hostMark(a)[0]) - rank(hostMark(b)[0]))}
        id={(host) => host.name}
        empty="No host has registered yet."
        columns={[
          ["Host", (host) => host.name],
          ["State", (host) => <Tag mark={hostMark(host)} />],
          ["Leader of", (host) => joined([leads(host), host.drain], "; "), "wide"],
          ["Replicas", (host) => count(host.replicas), "number"],
          ["Log", (host) => bytes(sum(led(host), (group) => group.log_bytes)), "number"],
          ["Clock offset", (host) => <Clock of={host} />, "number"],
          ["Last seen", seen, "number"],
        ]}
      />
    </Card>
  );
}

export function Stores({ cluster }: { cluster: Cluster }) {
  return (
    <Card title="Stores" note="Data directories that hold metadata replicas.">
      <Table
        label="Stores"
        rows={cluster.stores.toSorted((a, b) => rank(storeMark(a)[0]) - rank(storeMark(b)[0]))}
        id={(store) => store.id}
        empty="No store has registered yet."
        columns={[
          ["Host", (store) => store.host],
          ["State", (store) => <Tag mark={storeMark(store)} />],
          ["Kind", (store) => store.kind, "short"],
          ["Address", (store) => joined([store.address, store.problem], ": "), "wide"],
          ["Id", (store) => <code>{store.id}</code>, "short"],
          ["Replicas", (store) => count(store.replicas), "number"],
          ["Leader of", (store) => count(store.leaders), "number"],
          ["Clock offset", (store) => <Clock of={store} />, "number"],
          ["Last seen", (store) => lastSeen(store.last_seen_ms_ago), "number"],
        ]}
      />
    </Card>
  );
}
