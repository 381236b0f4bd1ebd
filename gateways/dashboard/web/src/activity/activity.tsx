// What the cluster has done in the last hour or month, and who kept it busy.

import { useContext } from "preact/hooks";
import { useGet } from "../api/load";
import type { Reply } from "../api/types";
import { link, type Params } from "../route";
import { SessionContext } from "../shell/session";
import { Chart, type Line } from "../ui/chart";
import { Card, Choice, Figure } from "../ui/parts";
import { Await } from "../ui/states";
import { type Column, Table } from "../ui/table";
import { bytes, count, joined, MINUTE, roughly, SECOND } from "../words";

const REFRESH_MS = 10 * SECOND;

const rate = (value: number) => `${bytes(value)}/s`;
const short = new Intl.NumberFormat("en-US", { notation: "compact", maximumSignificantDigits: 3 });
const perSecond = (value: number) => `${short.format(value)}/s`;
const latency = (ms: number) => (ms >= SECOND ? `${count(ms / SECOND)} s` : `${short.format(ms)} ms`);
const share = (ratio: number) => `${Math.round(100 * ratio)} %`;
const or = (value: number | null, words: (value: number) => string) => (value === null ? "–" : words(value));

function Charts({ activity }: { activity: Reply<"/activity"> }) {
  const { series, total } = activity;
  const pair = (first: string, one: Line[2], second: string, other: Line[2]): Line[] => [
    [first, "living", one],
    [second, "second", other],
  ];
  const hasCaches = total.cache_hit_ratio !== null || total.cache_bytes + total.peer_bytes > 0;
  const stored = series.cloud_stored_bytes.findLast((value) => value !== null) ?? 0;
  const hasCloud = stored + total.cloud_read_bytes + total.cloud_written_bytes > 0;
  return (
    <>
      <dl class="figures">
        <Figure label="Read" value={bytes(total.read_bytes)} note="from disks" />
        <Figure label="Written" value={bytes(total.written_bytes)} note="to disks, with parity" />
        <Figure label="Operations" value={count(total.operations)} note={`in ${roughly(total.seconds * SECOND)} of recorded activity`} />
        <Figure
          label="p99 latency"
          value={or(total.metadata_p99_ms, latency)}
          note={`for metadata; for blocks: ${or(total.block_p99_ms, latency)}`}
        />
      </dl>
      <Card title="Reads and writes">
        <Chart
          time={activity}
          words={rate}
          isBinary
          lines={pair("Read", series.read_bytes_per_second, "Written", series.written_bytes_per_second)}
        />
      </Card>
      <div class="columns">
        <Card title="Operations">
          <Chart
            time={activity}
            words={perSecond}
            lines={pair("Metadata", series.metadata_operations_per_second, "Blocks", series.block_operations_per_second)}
          />
        </Card>
        <Card title="p99 latency">
          <Chart time={activity} words={latency} lines={pair("Metadata", series.metadata_p99_ms, "Blocks", series.block_p99_ms)} />
        </Card>
        {hasCaches && (
          <Card title="Caches" note={`${or(total.cache_hit_ratio, share)} of the reads were hits.`}>
            <Chart
              time={activity}
              words={rate}
              isBinary
              lines={pair("Local host", series.cache_bytes_per_second, "Peers", series.peer_bytes_per_second)}
            />
          </Card>
        )}
        {hasCloud && (
          <Card title="Cloud" note={`${bytes(stored)} are stored in buckets.`}>
            <Chart
              time={activity}
              words={rate}
              isBinary
              lines={pair("Read", series.cloud_read_bytes_per_second, "Written", series.cloud_written_bytes_per_second)}
            />
          </Card>
        )}
      </div>
      {!(hasCaches && hasCloud) && (
        <small>No {joined([!hasCaches && "cache", !hasCloud && "cloud bucket"], " and no ")} was used in this period.</small>
      )}
    </>
  );
}

const WORK: Column<Omit<Reply<"/busiest">["users"][number], "user">>[] = [
  ["Operations", (one) => count(one.operations), "number"],
  ["Read", (one) => bytes(one.read_bytes), "number"],
  ["Written", (one) => bytes(one.written_bytes), "number"],
  ["Cache hits", (one) => or(one.cache_hit_ratio, share), "number"],
];

function Busiest({ hasUsers }: { hasUsers: boolean }) {
  const tables = ({ clients, users }: Reply<"/busiest">) => (
    <>
      <Card title="Busiest mounts and programs" note="In the last hour.">
        <Table
          label="Busiest mounts and programs"
          rows={clients}
          first={5}
          id={(_, index) => index}
          empty="No mount or program has reported any activity."
          columns={[["Name", (one) => one.name, "wide"], ["Host", (one) => one.host], ["User", (one) => one.user], ...WORK]}
        />
      </Card>
      {hasUsers && (
        <Card title="Busiest users" note="In the last hour.">
          <Table
            label="Busiest users"
            rows={users}
            first={5}
            id={(_, index) => index}
            empty="No user has reported any activity."
            columns={[["User", (one) => one.user, "wide"], ...WORK]}
          />
        </Card>
      )}
    </>
  );
  return <Await of={useGet("/busiest", undefined, REFRESH_MS)}>{tables}</Await>;
}

export function Activity({ params }: { params: Params }) {
  const session = useContext(SessionContext);
  const range = params.range === "month" ? "month" : "hour";
  const activity = useGet("/activity", { range }, range === "hour" ? REFRESH_MS : MINUTE);
  return (
    <>
      <Choice
        label="Time"
        of={[
          ["Last hour", link("activity"), range === "hour"],
          ["Last month", link("activity", { range: "month" }), range === "month"],
        ]}
      />
      <Await of={activity}>{(activity) => <Charts activity={activity} />}</Await>
      {session && (session.can.administer || !session.closed) && <Busiest hasUsers={session.closed} />}
    </>
  );
}
