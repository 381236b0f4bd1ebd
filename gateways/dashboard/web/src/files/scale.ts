// Where an instant is on the slider.
//
// A linear scale of a month has 40 minutes in a pixel, and the file that was deleted just now cannot be reached. So the scale has
// a knot at each change, snapshot and round age, and the room between two knots is the logarithm of the time between them.

import { isBefore, toInstant, toMs } from "../api/time";
import type { Instant, Timeline } from "../api/types";
import { DAY, HOUR, MINUTE, roughly, SECOND } from "../words";

const AGES = [10 * SECOND, MINUTE, 10 * MINUTE, HOUR, 6 * HOUR, DAY, 7 * DAY, 30 * DAY, 365 * DAY];
/** The ages that may get a label. */
const TICKS = [
  ...AGES.slice(1),
  ...[2, 5, 20, 30].map((n) => n * MINUTE),
  ...[3, 12].map((n) => n * HOUR),
  ...[3, 14, 90].map((n) => n * DAY),
].sort((a, b) => a - b);
/** The room between knots that are only milliseconds apart. A second has about twice as much. */
const ROOM_MIN = 0.6;
/** Changes with shorter pauses, as those of one `rm -r`, are one mark and one step of the arrow keys. */
const PAUSE_MS_MIN = 250;

type Moment = Timeline["changes"][number];

export interface Scale {
  start: Instant;
  changes: Moment[];
  /** From 0 to 1. No instant means now. */
  place: (instant?: Instant) => number;
  /** No instant means now. */
  instant: (place: number) => Instant | undefined;
  ticks: { place: number; words: string }[];
  /** The stops are the instants just before each change, and the snapshots. */
  earlier: (instant?: Instant) => Instant;
  later: (instant?: Instant) => Instant | undefined;
}

/** The point of `to` that corresponds to `value` in `from`. Both rise. */
function interpolate(value: number, from: number[], to: number[]): number {
  const i = from.findIndex((knot) => knot >= value);
  if (i <= 0) return to.at(i) ?? 0;
  const [low = 0, high = 0, first = 0, last = 0] = [from[i - 1], from[i], to[i - 1], to[i]];
  return first + ((value - low) / (high - low)) * (last - first);
}

function bursts(changes: Moment[]): Moment[] {
  const merged: Moment[] = [];
  for (const change of changes) {
    const last = merged.at(-1);
    if (!last || toMs(change.before) - toMs(last.at) >= PAUSE_MS_MIN) merged.push({ ...change });
    else Object.assign(last, { at: change.at, added: last.added + change.added, removed: last.removed + change.removed });
  }
  return merged;
}

export function scaleOf({ now, oldest, snapshots, ...timeline }: Timeline): Scale {
  const changes = bursts(timeline.changes);
  const pins = snapshots.map((snapshot) => snapshot.instant);
  const befores = changes.map((change) => change.before).filter((instant) => !isBefore(instant, oldest));
  const stops = [oldest, ...pins, ...befores].sort((a, b) => (isBefore(a, b) ? -1 : 1));
  const start = stops[0] ?? oldest;
  const [first, last] = [toMs(start), toMs(now)];
  const ages = AGES.filter((age) => last - age > first);
  const all = [last, ...[start, oldest, ...pins, ...changes.map((change) => change.at)].map(toMs), ...ages.map((age) => last - age)];
  const knots = [...new Set(all)].filter((ms) => ms >= first && ms <= last).sort((a, b) => a - b);
  let room = 0;
  const rooms = knots.map((ms, i) => {
    if (i > 0) room += ROOM_MIN + Math.log1p((ms - (knots[i - 1] ?? ms)) / SECOND);
    return room;
  });
  const places = rooms.map((one) => one / (room || 1));
  return {
    start,
    changes,
    place: (instant) => (instant ? interpolate(toMs(instant), knots, places) : 1),
    instant(place) {
      if (place >= 1) return undefined;
      const instant = toInstant(interpolate(place, places, knots));
      // Before the oldest instant, only snapshots can be read.
      return isBefore(instant, oldest) ? (stops.findLast((stop) => !isBefore(instant, stop)) ?? start) : instant;
    },
    ticks: TICKS.filter((age) => last - age > first).map((age) => ({
      place: interpolate(last - age, knots, places),
      words: `${roughly(age)} ago`,
    })),
    earlier: (instant) => stops.findLast((stop) => !instant || isBefore(stop, instant)) ?? start,
    later: (instant) => instant && stops.find((stop) => isBefore(instant, stop)),
  };
}
