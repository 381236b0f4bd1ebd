// Numbers, sizes and times in words. Sizes have the same form as in eggsctl.

export const SECOND = 1000;
export const MINUTE = 60 * SECOND;
export const HOUR = 60 * MINUTE;
export const DAY = 24 * HOUR;

const UNITS = ["B", "KiB", "MiB", "GiB", "TiB", "PiB", "EiB"];

export function bytes(number: number): string {
  let [rest, unit] = [number, 0];
  while (Math.abs(rest) >= 1024 && unit < UNITS.length - 1) [rest, unit] = [rest / 1024, unit + 1];
  return `${rest.toFixed(unit === 0 ? 0 : 1)} ${UNITS[unit]}`;
}

const digits = new Intl.NumberFormat("en-US", { maximumFractionDigits: 1 });
export const count = (number: number) => digits.format(number);

/** "1 disk", "12 disks". */
export const counted = (number: number, one: string, many = `${one}s`) => `${count(number)} ${number === 1 ? one : many}`;

export const percent = (part: number, whole: number) => (whole > 0 ? Math.min(100, (100 * part) / whole) : 0);

/** A length of time in its two largest units. */
export function duration(ms: number): string {
  const seconds = Math.max(0, Math.round(ms / SECOND));
  const [minutes, hours] = [Math.floor(seconds / 60), Math.floor(seconds / 3600)];
  if (seconds < 60) return `${seconds} s`;
  if (minutes < 60) return `${minutes} min ${seconds % 60} s`;
  if (hours < 24) return `${hours} h ${minutes % 60} min`;
  return `${Math.floor(hours / 24)} d ${hours % 24} h`;
}

/** A length of time in one unit, as people say it. */
export function roughly(ms: number): string {
  if (ms < MINUTE) return counted(Math.max(0, Math.floor(ms / SECOND)), "second");
  if (ms < HOUR) return counted(Math.floor(ms / MINUTE), "minute");
  if (ms < 2 * DAY) return counted(Math.floor(ms / HOUR), "hour");
  return ms < 730 * DAY ? counted(Math.floor(ms / DAY), "day") : counted(Math.floor(ms / (365 * DAY)), "year");
}

export const ago = (ms: number) => (ms < 2 * SECOND ? "just now" : `${roughly(ms)} ago`);

/** Heartbeats come every second or two, and nothing counts as away before five. Null: not seen by this leader of the registry. */
export function lastSeen(ms: number | null | undefined): string {
  if (ms === null || ms === undefined) return "not yet";
  return ms < 5 * SECOND ? "just now" : `${duration(ms)} ago`;
}

const format = (options: Intl.DateTimeFormatOptions) => new Intl.DateTimeFormat("en-GB", options).format;
export const timeOfDay = format({ hour: "2-digit", minute: "2-digit", second: "2-digit" });
export const hourAndMinute = format({ hour: "2-digit", minute: "2-digit" });
export const dayAndMonth = format({ day: "numeric", month: "short" });
export const date = format({ day: "numeric", month: "short", year: "numeric" });

/** An instant in the browser's time zone. */
export const moment = (ms: number) => `${date(ms)}, ${timeOfDay(ms)}`;

/** "0–127, 130" for sorted numbers. */
export function ranges(numbers: number[]): string[] {
  const firsts = numbers.filter((number, i) => numbers[i - 1] !== number - 1);
  const lasts = numbers.filter((number, i) => numbers[i + 1] !== number + 1);
  return firsts.map((first, i) => (first === lasts[i] ? `${first}` : `${first}–${lasts[i]}`));
}

export const capital = (text: string) => text.charAt(0).toUpperCase() + text.slice(1);

/** Joins the parts that are not empty. */
export const joined = (parts: (string | false | 0 | null | undefined)[], between = ", ") => parts.filter(Boolean).join(between);

export const byName = new Intl.Collator("en", { numeric: true }).compare;

export const sum = <T>(items: readonly T[], of: (item: T) => number) => items.reduce((total, item) => total + of(item), 0);
