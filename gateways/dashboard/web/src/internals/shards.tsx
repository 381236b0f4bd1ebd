// The map of the 256 shards. The table of replicas has the same facts for the keyboard and screen readers.

import { useState } from "preact/hooks";
import type { Cluster, Group } from "../api/types";
import { Card, Legend } from "../ui/parts";
import { bytes, count, counted, joined, sum } from "../words";
import { change, GROUP_MARKS, hostOf, replicaWords, SHARDS } from "./groups";

/** Below this weight a shard takes what is made in its trees, however little the others have. */
const ROOM = 49_152;

function balance(shards: Group[]): string {
  const led = shards.filter((shard) => shard.leader);
  const mean = sum(led, (shard) => shard.weight) / led.length;
  if (!mean) return "";
  const fullest = led.reduce((most, shard) => (shard.weight > most.weight ? shard : most));
  const times = fullest.weight > ROOM ? `: ${(fullest.weight / mean).toFixed(1)} times the average` : "";
  const average = `A shard holds ${counted(Math.round(mean), "directory", "directories")} on average (16 files count as one directory).`;
  return `${average} The fullest is shard ${fullest.shard}, which holds ${count(fullest.weight)}${times}.`;
}

function about(cluster: Cluster, shard: Group): string {
  const replicas = shard.replicas.map((replica) => joined([hostOf(cluster, replica.store), replicaWords(replica)], ": "));
  const size = `${counted(shard.weight, "directory", "directories")}, log ${bytes(shard.log_bytes)}`;
  return joined([`Shard ${shard.shard}: ${GROUP_MARKS[shard.state][1]}`, ...replicas, change(cluster, shard), size], " · ");
}

export function Shards({ cluster }: { cluster: Cluster }) {
  const [pointed, setPointed] = useState(-1);
  const { alive, degraded, stale, missing } = cluster.shard_counts;
  const legend: [string, string][] = [
    ["good", `${alive - degraded} served`],
    ["warn", `${degraded} with fewer replicas, or moving`],
    ["bad", `${stale} without a leader`],
    ["plain", `${missing} not created`],
  ];
  const shard = cluster.shards[pointed];
  return (
    <Card title="Shards">
      <div
        class="shards"
        role="img"
        aria-label={`${SHARDS} shards: ${joined(legend.map(([, words]) => words))}`}
        onPointerLeave={(event) => event.pointerType !== "touch" && setPointed(-1)}
      >
        {cluster.shards.map(({ shard, state }) => (
          <i key={shard} class={GROUP_MARKS[state][0]} onPointerEnter={() => setPointed(shard)} />
        ))}
      </div>
      <Legend of={legend} />
      <p class="quiet shard-words">{shard ? about(cluster, shard) : balance(cluster.shards)}</p>
    </Card>
  );
}
