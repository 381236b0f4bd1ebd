// What is shown while data loads or has failed to, and after an action.

import type { ComponentChildren } from "preact";
import { useEffect, useState } from "preact/hooks";
import type { Loaded } from "../api/load";
import { since, toMs } from "../api/time";
import type { Instant } from "../api/types";
import { capital, moment, SECOND } from "../words";
import { Sentence } from "./parts";

export const Loading = () => (
  <p class="empty loading" role="status">
    Loading…
  </p>
);

export function Trouble({ text, retry }: { text: string; retry?: () => void }) {
  return (
    <div class="notice bad" role="alert">
      <p>
        <Sentence text={capital(text)} />
      </p>
      {retry && (
        <button type="button" onClick={retry}>
          Try again
        </button>
      )}
    </div>
  );
}

export function Await<T>({ of, children }: { of: Loaded<T>; children: (data: T) => ComponentChildren }) {
  // The top of the page already says that the server is unreachable.
  const isSaid = of.data !== undefined && of.error?.code === "unreachable";
  return (
    <>
      {of.error && !isSaid && <Trouble text={of.error.message} retry={of.reload} />}
      {of.data === undefined ? !of.error && <Loading /> : children(of.data)}
    </>
  );
}

/** "5 minutes ago", with the exact time for the pointer. */
export function Since({ at }: { at: Instant }) {
  return (
    <time dateTime={new Date(toMs(at)).toISOString()} title={moment(toMs(at))}>
      {since(at)}
    </time>
  );
}

const SAID_MS = 6 * SECOND;
let show = (_: { text: string }) => {};

/** Reports what an action has done, also to screen readers. */
export const say = (text: string) => show({ text });

export function Said() {
  const [said, setSaid] = useState({ text: "" });
  show = setSaid;
  useEffect(() => {
    const timer = setTimeout(() => said.text && setSaid({ text: "" }), SAID_MS);
    return () => clearTimeout(timer);
  }, [said]);
  return (
    <div class="said" role="status">
      {said.text && <p>{said.text}</p>}
    </div>
  );
}
