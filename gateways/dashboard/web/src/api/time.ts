// Instants of the API, and the cluster's clock. The browser's own clock may be far off.

import { ago, DAY, date } from "../words";
import type { Instant } from "./types";

export const toMs = (instant: Instant) => Number(BigInt(instant) / 1000n) / 1000;
export const toInstant = (ms: number): Instant => `${BigInt(Math.floor(ms)) * 1_000_000n}`;
export const isBefore = (a: Instant, b: Instant) => BigInt(a) < BigInt(b);

/** The text if it is an instant. People edit URLs. */
export const asInstant = (text: string | undefined): Instant | undefined => (text && /^\d{1,19}$/.test(text) ? text : undefined);

let offsetMs = 0;

export function learnTime(now: Instant) {
  offsetMs = toMs(now) - Date.now();
}

export const nowMs = () => Date.now() + offsetMs;

/** People count back days only this far. */
const AGE_MAX_MS = 7 * DAY;

/** "5 minutes ago" for a recent instant, and a date for any other. */
export function since(instant: Instant): string {
  const age = nowMs() - toMs(instant);
  return age > AGE_MAX_MS || age < -DAY ? date(toMs(instant)) : ago(age);
}
