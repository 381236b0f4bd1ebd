// The time slider: what was added stands above its line, what was removed hangs below, and snapshots are pins.

import { useEffect, useMemo, useRef, useState } from "preact/hooks";
import { since, toMs } from "../api/time";
import type { Instant, Timeline } from "../api/types";
import { Icon } from "../ui/icon";
import { count, moment } from "../words";
import { type Scale, scaleOf } from "./scale";

/** One instant, or two for a comparison. No `at` means now. */
export interface When {
  at?: Instant;
  from?: Instant;
}

interface Props {
  timeline: Timeline;
  when: When;
  /** `isDone` is false while a handle is still dragged. */
  onMove: (when: When, isDone: boolean) => void;
}

/** The room that words need, in pixels. */
const TICK_WIDTH = 104;
const START_WIDTH = 140;
const NOW_WIDTH = 36;
const LETTER_WIDTH = 7;
const PIN_WIDTH = 26;
const PIN_LETTERS_MAX = 22;
const PAGE_KEY_STEP = 0.1;

const left = (place: number) => ({ left: `${100 * place}%` });

function useWidth() {
  const element = useRef<HTMLDivElement>(null);
  const [width, setWidth] = useState(0);
  useEffect(() => {
    const observer = new ResizeObserver(([entry]) => setWidth(entry?.contentRect.width ?? 0));
    if (element.current) observer.observe(element.current);
    return () => observer.disconnect();
  }, []);
  return [element, width] as const;
}

function Pins({
  timeline,
  scale,
  width,
  at,
  onPick,
}: {
  timeline: Timeline;
  scale: Scale;
  width: number;
  at?: Instant;
  onPick: (at: Instant) => void;
}) {
  // Newer pins come first to the room there is. A pin that has none is reached with the arrow keys, or in the list of snapshots.
  let edge = Infinity;
  const pins = timeline.snapshots.toReversed().flatMap((snapshot) => {
    const x = scale.place(snapshot.instant) * width;
    const room = Math.min(edge, width + PIN_WIDTH) - x;
    if (edge - x < PIN_WIDTH) return [];
    edge = x;
    return [{ snapshot, hasName: room > PIN_WIDTH + 12 + LETTER_WIDTH * Math.min(snapshot.name.length, PIN_LETTERS_MAX) }];
  });
  return (
    <div class="pins">
      {pins.toReversed().map(({ snapshot: { name, path, instant }, hasName }) => (
        <button
          key={`${path} ${name}`}
          type="button"
          style={left(scale.place(instant))}
          title={`${name}, ${moment(toMs(instant))}`}
          aria-label={`Snapshot ${name}`}
          aria-pressed={instant === at}
          onClick={() => onPick(instant)}
        >
          <Icon name="pin" />
          {hasName && <span>{name}</span>}
        </button>
      ))}
    </div>
  );
}

function Marks({ scale }: { scale: Scale }) {
  const { changes } = scale;
  const most = Math.max(3, ...changes.map((change) => Math.max(change.added, change.removed)));
  const height = (number: number) => `${5 + (19 * Math.log1p(number)) / Math.log1p(most)}px`;
  return (
    <>
      {changes.flatMap((change) =>
        (["added", "removed"] as const).map(
          (kind) =>
            change[kind] > 0 && (
              <i
                key={kind + change.at}
                title={`${count(change[kind])} ${kind}, ${moment(toMs(change.at))}`}
                class={`mark ${kind}`}
                style={{ ...left(scale.place(change.at)), height: height(change[kind]) }}
              />
            ),
        ),
      )}
    </>
  );
}

function Ticks({ scale, width }: { scale: Scale; width: number }) {
  let edge = width - NOW_WIDTH;
  const ticks = scale.ticks.filter(({ place }) => {
    const fits = place * width + TICK_WIDTH / 2 < edge && place * width - TICK_WIDTH / 2 > START_WIDTH;
    if (fits) edge = place * width - TICK_WIDTH / 2;
    return fits;
  });
  return (
    <div class="ticks" aria-hidden="true">
      <span>{moment(toMs(scale.start))}</span>
      {ticks.map(({ place, words }) => (
        <span key={words} class="tick" style={left(place)}>
          {words}
        </span>
      ))}
      <span>now</span>
    </div>
  );
}

function Handle({ label, at, scale, onMove }: { label: string; at?: Instant; scale: Scale; onMove: (at?: Instant) => void }) {
  const place = scale.place(at);
  const moves: Record<string, () => Instant | undefined> = {
    ArrowLeft: () => scale.earlier(at),
    ArrowDown: () => scale.earlier(at),
    ArrowRight: () => scale.later(at),
    ArrowUp: () => scale.later(at),
    PageDown: () => scale.instant(place - PAGE_KEY_STEP),
    PageUp: () => scale.instant(place + PAGE_KEY_STEP),
    Home: () => scale.start,
    End: () => undefined,
  };
  return (
    <div
      class="handle"
      role="slider"
      tabIndex={0}
      aria-label={label}
      aria-valuenow={Math.round(100 * place)}
      aria-valuetext={at ? `${moment(toMs(at))}, ${since(at)}` : "now"}
      style={left(place)}
      onKeyDown={(event) => {
        const move = moves[event.key];
        if (!move || event.altKey || event.metaKey) return;
        event.preventDefault();
        onMove(move());
      }}
    />
  );
}

export function Slider({ timeline: latest, when, onMove }: Props) {
  const [track, width] = useWidth();
  // The scale stands still under the pointer.
  const [drag, setDrag] = useState<{ handle: keyof When; timeline: Timeline }>();
  const timeline = drag?.timeline ?? latest;
  const scale = useMemo(() => scaleOf(timeline), [timeline]);
  const marks = useMemo(() => <Marks scale={scale} />, [scale]);
  const moved = (handle: keyof When, to?: Instant): When => ({ ...when, [handle]: handle === "from" ? (to ?? timeline.now) : to });
  const placeOf = (event: PointerEvent) => (event.clientX - (track.current?.getBoundingClientRect().left ?? 0)) / width;
  const follow = (event: PointerEvent, handle: keyof When, isDone: boolean) => onMove(moved(handle, scale.instant(placeOf(event))), isDone);
  const grab = (event: PointerEvent) => {
    if (event.button !== 0) return;
    // Otherwise the browser would take the focus from the handle again.
    event.preventDefault();
    const distance = (instant?: Instant) => Math.abs(scale.place(instant) - placeOf(event));
    const handle = when.from && distance(when.from) <= distance(when.at) ? "from" : "at";
    track.current?.setPointerCapture(event.pointerId);
    [...(track.current?.querySelectorAll<HTMLElement>(".handle") ?? [])].at(handle === "from" ? 0 : -1)?.focus({ preventScroll: true });
    setDrag({ handle, timeline });
    follow(event, handle, false);
  };
  const release = () => {
    if (drag) onMove(when, true);
    setDrag(undefined);
  };
  // The band is the time between two instants, or the time that has passed since one.
  const ends = [scale.place(when.at), scale.place(when.from)];
  return (
    <div class="slider">
      <Pins timeline={timeline} scale={scale} width={width} at={when.at} onPick={(at) => onMove({ ...when, at }, true)} />
      <div
        class="track"
        ref={track}
        onPointerDown={grab}
        onPointerMove={(event) => drag && follow(event, drag.handle, false)}
        onLostPointerCapture={release}
      >
        {marks}
        <i class={when.from ? "band" : "band future"} style={{ ...left(Math.min(...ends)), right: `${100 - 100 * Math.max(...ends)}%` }} />
        {when.from && <Handle label="Compare with" at={when.from} scale={scale} onMove={(to) => onMove(moved("from", to), true)} />}
        <Handle key="at" label="Time" at={when.at} scale={scale} onMove={(to) => onMove(moved("at", to), true)} />
      </div>
      <Ticks scale={scale} width={width} />
    </div>
  );
}
