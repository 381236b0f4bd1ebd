// Fields of dialogs, and the buttons that open such dialogs from a list.

import type { ComponentChildren } from "preact";
import { useId } from "preact/hooks";
import { DAY, HOUR, SECOND } from "../words";
import { Icon } from "./icon";

export function Select({ label, name, of }: { label: string; name: string; of: Iterable<string> }) {
  return (
    <label>
      {label}
      <select name={name} required>
        {[...of].map((value) => (
          <option key={value}>{value}</option>
        ))}
      </select>
    </label>
  );
}

/** The field `path`. It begins with the first of the suggestions. */
export function PathInput({ label, of = [] }: { label: string; of?: string[] }) {
  const id = useId();
  return (
    <label>
      {label}
      <input name="path" required pattern="/.*" title="A path that begins with a slash" autocomplete="off" list={id} defaultValue={of[0]} />
      <datalist id={id}>
        {[...new Set(of)].map((path) => (
          <option key={path} value={path} />
        ))}
      </datalist>
    </label>
  );
}

export const numberIn = (field: string) => (field ? Number(field) : undefined);

/** The fields `uid` and `gid`. */
export function Owner({ otherwise }: { otherwise: string }) {
  const id = (label: string, name: string) => (
    <label>
      {label} of new files ({name})
      <input name={name} type="number" min="0" max={2 ** 32 - 1} placeholder={otherwise} />
    </label>
  );
  return (
    <div class="pairs">
      {id("Owner", "uid")}
      {id("Group", "gid")}
    </div>
  );
}

const LIFETIMES = { "1 hour": HOUR, "1 day": DAY, "7 days": 7 * DAY, "30 days": 30 * DAY, "90 days": 90 * DAY, "1 year": 365 * DAY };
const USUAL_LIFETIME = 7 * DAY;

/** The field `seconds`. With `endless`, that is the first choice, and its value is empty. */
export function Lifetime({ label, endless }: { label: string; endless?: string }) {
  return (
    <label>
      {label}
      <select name="seconds">
        {endless && <option value="">{endless}</option>}
        {Object.entries(LIFETIMES).map(([words, ms]) => (
          <option key={words} value={ms / SECOND} selected={!endless && ms === USUAL_LIFETIME}>
            {words}
          </option>
        ))}
      </select>
    </label>
  );
}

export function Add({ onClick, children }: { onClick: () => void; children: ComponentChildren }) {
  return (
    <button type="button" onClick={onClick}>
      <Icon name="plus" />
      {children}
    </button>
  );
}

export function End({ verb, what, onClick }: { verb: string; what: string; onClick: () => void }) {
  return (
    <button type="button" class="small" aria-label={`${verb} ${what}`} onClick={onClick}>
      {verb}
    </button>
  );
}
