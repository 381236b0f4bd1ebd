// A chart over time, drawn by uPlot. A screen reader gets the latest and the highest value of each line.

import { useEffect, useRef, useState } from "preact/hooks";
import uPlot from "uplot";
import "uplot/dist/uPlot.min.css";
import { toMs } from "../api/time";
import type { Instant } from "../api/types";
import { useTheme } from "../shell/theme";
import { DAY, dayAndMonth, hourAndMinute, joined, moment, SECOND } from "../words";

/** A null is a gap: nothing was recorded. */
export type Line = [name: string, colour: string, values: (number | null)[]];

interface Props {
  time: { start: Instant; step_seconds: number };
  lines: Line[];
  words: (value: number) => string;
  /** The values are bytes, so the grid is at powers of two. */
  isBinary?: boolean;
}

const HEIGHT = 190;
/** A young cluster has only its last points. The chart begins with them, but shows at least this many. */
const POINTS_MIN = 48;
const BINARY_STEPS = Array.from({ length: 62 }, (_, power) => 2 ** power);

/** A canvas knows no CSS variables. */
function resolved(element: HTMLElement, variable: string): string {
  element.style.color = `var(--${variable})`;
  return getComputedStyle(element).color;
}

function options(element: HTMLElement, { lines, words, isBinary }: Props, onPoint: (index: number | null) => void): uPlot.Options {
  const [stroke, grid] = [resolved(element, "quiet"), { stroke: resolved(element, "line"), width: 1 }];
  const axis = { stroke, font: `12px ${getComputedStyle(element).fontFamily}`, ticks: { show: false } };
  const times: uPlot.Axis.Values = (_plot, splits, _axis, _space, step) =>
    splits.map((ms) => (step < DAY && hourAndMinute(ms) !== "00:00" ? hourAndMinute : dayAndMonth)(ms));
  const series = lines.map(([, colour]): uPlot.Series => {
    const stroke = resolved(element, colour);
    // A value between two gaps is no line, so it gets a dot.
    const alone = ({ data }: uPlot, line: number) => {
      const values = data[line] ?? [];
      return Array.from(values.keys()).filter((i) => values[i] != null && values[i - 1] == null && values[i + 1] == null);
    };
    return {
      stroke,
      width: 1.75,
      fill: `rgb(from ${stroke} r g b / 10%)`,
      points: { show: false, filter: alone, fill: stroke, size: 6, width: 1 },
    };
  });
  return {
    width: element.clientWidth,
    height: HEIGHT,
    ms: 1,
    padding: [10, 22, 0, 0],
    legend: { show: false },
    cursor: { y: false, drag: { x: false, y: false } },
    scales: { y: { range: (_plot, _min, max) => [0, max ? max * 1.1 : isBinary ? 1024 : 1] } },
    axes: [
      { ...axis, grid: { show: false }, size: 28, space: 70, values: times },
      {
        ...axis,
        grid,
        size: 76,
        space: 36,
        incrs: isBinary ? BINARY_STEPS : undefined,
        values: (_plot, splits) => splits.map((value) => words(value).replace(".0 ", " ")),
      },
    ],
    series: [{}, ...series],
    hooks: { setCursor: [(plot) => onPoint(plot.cursor.idx ?? null)] },
  };
}

export function Chart(props: Props) {
  const { time, words } = props;
  const firsts = props.lines.map(([, , values]) => values.findIndex((value) => value !== null)).filter((index) => index >= 0);
  const skipped = Math.max(0, Math.min(...firsts, (props.lines[0]?.[2].length ?? 0) - POINTS_MIN));
  const lines = props.lines.map(([name, colour, values]): Line => [name, colour, values.slice(skipped)]);
  const box = useRef<HTMLDivElement>(null);
  const plot = useRef<uPlot>(undefined);
  const [pointed, setPointed] = useState<number | null>(null);
  const [theme] = useTheme();
  const times = (lines[0]?.[2] ?? []).map((_, i) => toMs(time.start) + (skipped + i) * time.step_seconds * SECOND);
  const data = (): uPlot.AlignedData => [times, ...lines.map(([, , values]) => values)];
  useEffect(() => {
    const element = box.current;
    if (!element) return;
    const made = new uPlot(options(element, props, setPointed), data(), element);
    const observer = new ResizeObserver(() => made.setSize({ width: element.clientWidth, height: HEIGHT }));
    observer.observe(element);
    plot.current = made;
    return () => {
      observer.disconnect();
      made.destroy();
    };
  }, [theme, lines.length]);
  useEffect(() => plot.current?.setData(data()), [time]);

  const value = (number: number | null | undefined) => (number === null || number === undefined ? "–" : words(number));
  const latest = (values: Line[2]) => values.findLast((number) => number !== null);
  const summary = ([name, , values]: Line) => `${name}: latest ${value(latest(values))}, peak ${words(Math.max(0, ...values.map(Number)))}`;
  return (
    <div class="chart">
      <p class="legend">
        {lines.map(([name, colour, values]) => (
          <span key={name}>
            <i class={`key ${colour}`} />
            {name} <b>{value(pointed === null ? latest(values) : values[pointed])}</b>
          </span>
        ))}
        <span class="when">{pointed === null ? "latest" : moment(times[pointed] ?? 0)}</span>
      </p>
      <div ref={box} class="plot" role="img" aria-label={joined(lines.map(summary), "; ")} />
    </div>
  );
}
