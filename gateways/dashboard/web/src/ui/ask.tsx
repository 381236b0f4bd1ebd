// A dialog that asks before a change, makes it, and stays open with the reason if it fails.

import type { ComponentChildren } from "preact";
import { useState } from "preact/hooks";
import { changed } from "../api/load";
import { failure } from "../api/request";
import { Dialog } from "./dialog";
import { type Report, say, Trouble } from "./states";

interface Props {
  title: string;
  /** The words on the button. Without them, there is only a way back. */
  verb?: string;
  isRisky?: boolean;
  /** Gets the form's fields by name, and returns the words that report the success. */
  act: (field: (name: string) => string) => Promise<Report>;
  onClose: () => void;
  /** Called after a success instead of `onClose`. */
  onDone?: () => void;
  children: ComponentChildren;
}

export function Ask({ title, verb, isRisky, act, onClose, onDone = onClose, children }: Props) {
  const [isBusy, setBusy] = useState(false);
  const [trouble, setTrouble] = useState("");
  const submit = async (form: HTMLFormElement) => {
    const fields = new FormData(form);
    setBusy(true);
    try {
      say(await act((name) => `${fields.get(name) ?? ""}`));
      onDone();
    } catch (error) {
      setTrouble(failure(error).message);
      setBusy(false);
    }
    changed();
  };
  return (
    <Dialog title={title} onClose={onClose}>
      <form
        class="stack"
        onSubmit={(event) => {
          event.preventDefault();
          if (verb && !isBusy) submit(event.currentTarget);
        }}
      >
        {children}
        {trouble && <Trouble text={trouble} />}
        <div class="tools end">
          <button type="button" onClick={onClose}>
            Cancel
          </button>
          {verb && (
            <button type="submit" class={isRisky ? "risky" : "primary"} aria-disabled={isBusy}>
              {isBusy ? "Working…" : verb}
            </button>
          )}
        </div>
      </form>
    </Dialog>
  );
}
