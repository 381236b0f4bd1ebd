// What is shown while data loads or has failed to, and after an action.

import type { ComponentChildren } from "preact";
import { useEffect, useRef, useState } from "preact/hooks";
import { changed, type Loaded } from "../api/load";
import { failure } from "../api/request";
import { since, toMs } from "../api/time";
import type { Instant } from "../api/types";
import { capital, moment, SECOND } from "../words";
import { Dialog } from "./dialog";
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
/** People need longer to notice a mistake than to read a message. */
const UNDO_MS = 30 * SECOND;

/** What an action has done. `undo` takes it back, and reports that in turn. */
export type Report = string | { text: string; undo?: () => Promise<Report> };

let show = (_: Exclude<Report, string>) => {};

/** Reports what an action has done, also to screen readers. */
export const say = (report: Report) => show(typeof report === "string" ? { text: report } : report);

/** Fields and dialogs keep Ctrl+Z for themselves. */
const isUndoKey = (event: KeyboardEvent) =>
  (event.ctrlKey || event.metaKey) &&
  !event.shiftKey &&
  event.key === "z" &&
  !(event.target as Element).closest("input:not([type=checkbox]), textarea, dialog");

export function Said() {
  const [said, setSaid] = useState<Exclude<Report, string>>({ text: "" });
  const [trouble, setTrouble] = useState("");
  const button = useRef<HTMLButtonElement>(null);
  show = setSaid;
  const undo = async () => {
    if (!said.undo) return;
    say("Undoing…");
    try {
      say(await said.undo());
    } catch (error) {
      say("");
      setTrouble(failure(error).message);
    }
    changed();
  };
  useEffect(() => {
    const hide = () => said.text && !button.current?.matches(":hover, :focus") && setSaid({ text: "" });
    const timer = setInterval(hide, said.undo ? UNDO_MS : SAID_MS);
    const press = (event: KeyboardEvent) => isUndoKey(event) && undo();
    addEventListener("keydown", press);
    return () => {
      clearInterval(timer);
      removeEventListener("keydown", press);
    };
  }, [said]);
  return (
    <div class="said" role="status">
      {said.text && (
        <p>
          <span>{said.text}</span>
          {said.undo && (
            <button ref={button} type="button" class="small" aria-keyshortcuts="Control+Z" title="Ctrl+Z" onClick={undo}>
              Undo
            </button>
          )}
        </p>
      )}
      {trouble && (
        <Dialog title="Not everything was undone" onClose={() => setTrouble("")}>
          <Trouble text={trouble} />
        </Dialog>
      )}
    </div>
  );
}
