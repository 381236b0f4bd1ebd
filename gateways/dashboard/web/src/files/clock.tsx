// The instant that is shown, in words, with the buttons that change it and the slider below.

import { useState } from "preact/hooks";
import { isBefore, nowMs, since, toInstant, toMs } from "../api/time";
import type { Instant, Timeline } from "../api/types";
import { Ask } from "../ui/ask";
import { Icon } from "../ui/icon";
import { joined, MINUTE, moment, roughly } from "../words";
import { scaleOf } from "./scale";
import { Slider, type When } from "./slider";

interface Props {
  timeline?: Timeline;
  when: When;
  onMove: (when: When, isDone: boolean) => void;
}

/** The two instants of a comparison, the earlier first. The handles may pass each other. */
export const inOrder = (from: Instant, at?: Instant): [Instant, Instant | undefined] =>
  at && isBefore(at, from) ? [at, from] : [from, at];

function words({ at, from }: When, timeline?: Timeline): [string, string] {
  if (from) {
    const [first, last] = inOrder(from, at);
    return [
      `What changed in ${roughly((last ? toMs(last) : nowMs()) - toMs(first))}`,
      `${moment(toMs(first))} to ${last ? moment(toMs(last)) : "now"}`,
    ];
  }
  if (!at) return ["Now", "Drag the slider to go back."];
  const snapshot = timeline?.snapshots.find(({ instant }) => instant === at);
  return [moment(toMs(at)), joined([snapshot && `Snapshot ${snapshot.name}`, since(at)])];
}

function Jump({ timeline, at, onPick, onClose }: { timeline: Timeline; at?: Instant; onPick: (at: Instant) => void; onClose: () => void }) {
  const local = (ms: number) => new Date(ms - new Date(ms).getTimezoneOffset() * MINUTE).toISOString().slice(0, 19);
  const [[first, last]] = useState(() => [local(at ? toMs(at) : nowMs()), local(nowMs())]);
  const act = async (field: (name: string) => string) => {
    onPick(field("snapshot") || toInstant(new Date(field("time")).getTime()));
    return "";
  };
  return (
    <Ask title="Go to a point in time" verb="Go" act={act} onClose={onClose}>
      <label>
        Date and time
        <input name="time" type="datetime-local" step="1" required min="1970-01-02T00:00" max={last} defaultValue={first} />
      </label>
      {timeline.snapshots.length > 0 && (
        <label>
          Or a snapshot
          <select name="snapshot">
            <option value="">None</option>
            {timeline.snapshots.toReversed().map(({ name, path, instant }) => (
              <option key={`${path} ${name}`} value={instant}>
                {name}, {moment(toMs(instant))}
              </option>
            ))}
          </select>
        </label>
      )}
    </Ask>
  );
}

export function Clock({ timeline, when, onMove }: Props) {
  const [isJumping, setJumping] = useState(false);
  // A phone has room for the slider only on request.
  const [isUnfolded, setUnfolded] = useState(false);
  const isPast = Boolean(when.at || when.from);
  if (isPast && !isUnfolded) setUnfolded(true);
  const [title, detail] = words(when, timeline);
  const go = (at?: Instant) => onMove({ ...when, at }, true);
  const step = (way: "earlier" | "later") => timeline && go(scaleOf(timeline)[way](when.at));
  const compare = () => {
    if (when.from) onMove({ at: when.at }, true);
    else onMove({ from: when.at ?? (timeline && scaleOf(timeline).earlier()) }, true);
  };
  return (
    <div class={joined(["clock", isPast && "then", !isUnfolded && "folded"], " ")}>
      <div class="instant">
        <h2>{title}</h2>
        <p class="quiet">{detail}</p>
      </div>
      {!isUnfolded && (
        <button type="button" class="bare unfold" onClick={() => setUnfolded(true)}>
          <Icon name="restore" />
          Go back in time
        </button>
      )}
      {timeline ? <Slider timeline={timeline} when={when} onMove={onMove} /> : <div class="slider" />}
      <div class="tools">
        <span class="joined">
          <button type="button" aria-label="Before the previous change" title="Before the previous change" onClick={() => step("earlier")}>
            <Icon name="left" />
          </button>
          <button type="button" aria-label="Go to a point in time" title="Go to a point in time" onClick={() => setJumping(true)}>
            <Icon name="clock" />
          </button>
          <button
            type="button"
            aria-label="After the next change"
            title="After the next change"
            aria-disabled={!when.at}
            onClick={() => step("later")}
          >
            <Icon name="right" />
          </button>
        </span>
        <button type="button" aria-pressed={Boolean(when.from)} onClick={compare}>
          <Icon name="compare" />
          Changes
        </button>
        <button type="button" class={when.at ? "primary" : ""} aria-disabled={!when.at} onClick={() => go()}>
          Now
        </button>
      </div>
      {timeline?.complete === false && <small>This directory is large: the slider shows changes for only its first entries.</small>}
      {isJumping && timeline && <Jump timeline={timeline} at={when.at} onPick={go} onClose={() => setJumping(false)} />}
    </div>
  );
}
