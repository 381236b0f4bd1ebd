// Where the space went: the totals of a directory, its subdirectories as bars, and the growth of the cluster.

import { useState } from "preact/hooks";
import { useGet } from "../api/load";
import { nowMs, toMs } from "../api/time";
import type { Reply, Usage } from "../api/types";
import { Crumbs, visible } from "../files/paths";
import { Capacity } from "../hosts/capacity";
import { link, type Params } from "../route";
import { useCan, useIsLimited } from "../shell/session";
import { Icon } from "../ui/icon";
import { Bar, Empty, Figure, type Mark, Tag } from "../ui/parts";
import { Await, Since } from "../ui/states";
import { bytes, count, counted, joined, MINUTE, roughly, SECOND, sum } from "../words";
import { Growth } from "./growth";
import { QuotaDialog } from "./quota";
import { quotaUse } from "./use";
import "./space.css";

const REFRESH_MS = 5 * SECOND;
/** The totals of many directories cost the cluster much, so an answer that is slow or leaves directories out is asked for less often. */
const LARGE_REFRESH_MS = MINUTE;
const SLOW_MS = SECOND;

type Amounts = Pick<Usage, "bytes" | "past_bytes" | "snapshot_bytes">;

const total = (usage: Amounts) => usage.bytes + usage.past_bytes;
const pastOnly = (usage: Amounts) => Math.max(0, usage.past_bytes - usage.snapshot_bytes);

function quotaMark(usage: Usage): Mark | undefined {
  const use = quotaUse(usage);
  return use && [use.level, `${use.used} live:\n${Math.floor(use.share)} % of ${use.limit}`];
}

/** What a directory may still grow by, as far as there is room for it in a bar of the length `whole`. */
const headroom = (usage: Amounts, limit: number | null | undefined, whole: number) =>
  Math.max(0, Math.min((limit ?? 0) - usage.bytes, whole - total(usage)));

function Amount({ usage, limit, whole }: { usage: Amounts; limit?: number | null; whole: number }) {
  const parts: [string, number][] = [
    ["living", usage.bytes],
    ["headroom", headroom(usage, limit, whole)],
    ["past", pastOnly(usage)],
    ["pinned", usage.snapshot_bytes],
  ];
  const words = joined([
    `${bytes(usage.bytes)} live data`,
    limit != null && limit > usage.bytes && `${bytes(limit - usage.bytes)} left of its quota`,
    pastOnly(usage) > 0 && `${bytes(pastOnly(usage))} history`,
    usage.snapshot_bytes > 0 && `${bytes(usage.snapshot_bytes)} in snapshots`,
  ]);
  return (
    <span class="amount">
      <Bar parts={parts} whole={whole} label={`${bytes(total(usage))} in all`} />
      <small>{words}</small>
    </span>
  );
}

function Directories({ space: { directory, children, more } }: { space: Reply<"/space"> }) {
  const rest = (field: keyof Amounts) => Math.max(0, directory[field] - sum(children, (child) => child[field]));
  const own = { bytes: rest("bytes"), past_bytes: rest("past_bytes"), snapshot_bytes: rest("snapshot_bytes") };
  const largest = Math.max(total(own), ...children.map(total));
  // A quota far above all directories would leave only slivers of their bars.
  const whole = Math.max(largest, ...children.map((child) => total(child) + headroom(child, child.quota?.bytes, 2 * largest)));
  if (children.length === 0 && total(own) === 0) return <Empty>Nothing uses space here.</Empty>;
  return (
    <ul class="directories" aria-label="Directories">
      {children.map((child, index) => {
        const mark = quotaMark(child);
        return (
          <li key={child.deleted ? `${index}` : child.path} class={child.deleted ? "deleted" : ""}>
            <Icon name="directory" />
            <a class="name" href={child.deleted ? link("files", { path: directory.path }) : link("space", { path: child.path })}>
              <bdi>{visible(child.name)}</bdi>
              <small>{child.deleted ? "deleted" : counted(child.files, "file")}</small>
            </a>
            <Amount usage={child} limit={child.quota?.bytes} whole={whole} />
            <span class="total">
              <b>{bytes(total(child))}</b>
              {mark && <Tag mark={mark} />}
            </span>
          </li>
        );
      })}
      {total(own) > 0 && (
        <li>
          <Icon name="file" />
          <span class="name quiet">{more > 0 ? `Files here, and ${count(more)} more directories` : "Files in this directory"}</span>
          <Amount usage={own} whole={whole} />
          <span class="total">
            <b>{bytes(total(own))}</b>
          </span>
        </li>
      )}
    </ul>
  );
}

function Totals({ usage }: { usage: Usage }) {
  const mark = quotaMark(usage);
  const left = usage.next_freed_at && toMs(usage.next_freed_at) - nowMs();
  const freed = typeof left === "number" && `${left > 0 ? `freed in ${roughly(left)}` : "due to be freed"}, unless a snapshot keeps it`;
  const limits = joined([
    usage.quota?.bytes != null && bytes(usage.quota.bytes),
    usage.quota?.files != null && counted(usage.quota.files, "file"),
  ]);
  const others = joined([
    usage.limit_history_bytes !== null && `at most ${bytes(usage.limit_history_bytes)} of history`,
    usage.min_parity !== null && `a parity of at least ${usage.min_parity}`,
  ]);
  return (
    <dl class="figures">
      <Figure
        label="Live data"
        colour="living"
        value={bytes(usage.bytes)}
        note={`${counted(usage.files, "file")} in ${counted(usage.directories, "directory", "directories")}`}
      />
      <Figure label="History" colour="past" value={bytes(pastOnly(usage))} note={freed || "deleted and replaced files"} />
      <Figure label="Snapshots" colour="pinned" value={bytes(usage.snapshot_bytes)} note="history that snapshots or locks keep" />
      <Figure label="Quota" value={limits || "None"} note={joined([mark?.[1], others]) || "no limit is set here"} level={mark?.[0]} />
    </dl>
  );
}

function WholeCluster() {
  const cluster = useGet("/cluster", undefined, REFRESH_MS);
  return (
    <div class="columns">
      <Growth />
      <Await of={cluster}>{(cluster) => <Capacity cluster={cluster} />}</Await>
    </div>
  );
}

export function Space({ params }: { params: Params }) {
  const path = params.path ?? "/";
  const can = useCan();
  const space = useGet("/space", { path }, (space, tookMs) => (tookMs > SLOW_MS || space?.more ? LARGE_REFRESH_MS : REFRESH_MS));
  const isLimited = useIsLimited();
  const [isSetting, setSetting] = useState(false);
  return (
    <>
      <section class="card" aria-label="Space usage by directory" aria-busy={!space.isCurrent}>
        <div class="card-head">
          <Crumbs path={path} to={(path) => link("space", { path })} />
          <div class="tools">
            <a class="button" href={link("files", { path })}>
              Show files
            </a>
            {can.set_quota && space.data && (
              <button type="button" onClick={() => setSetting(true)}>
                Set quota
              </button>
            )}
          </div>
        </div>
        <Await of={space}>
          {(space) => (
            <>
              <Totals usage={space.directory} />
              <Directories space={space} />
              <small>
                {space.current_to ? "Includes all changes up to " : "The totals are still being counted."}
                {space.current_to && <Since at={space.current_to} />}
              </small>
              {isSetting && <QuotaDialog usage={space.directory} onClose={() => setSetting(false)} />}
            </>
          )}
        </Await>
      </section>
      {!isLimited && <WholeCluster />}
    </>
  );
}
