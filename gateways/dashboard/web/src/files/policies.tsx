// The policies of a directory: how long history is kept, and how files are stored.

import { useState } from "preact/hooks";
import { useGet } from "../api/load";
import { send } from "../api/request";
import type { Reply } from "../api/types";
import { useCan } from "../shell/session";
import { Ask } from "../ui/ask";
import { Dialog } from "../ui/dialog";
import { Sentence } from "../ui/parts";
import { Await } from "../ui/states";
import { capital } from "../words";
import { nameOf } from "./paths";

type Field = [name: string, label: string, example: string];
type Policy = Reply<"/policies">["policies"][number];

/** Only the directory's admins may set these. */
const HISTORY: Field[] = [
  ["keep", "Keep history for", "For example 12h, 30d or all"],
  ["versions", "Versions per file", "A number, or all"],
  ["daily", "Daily snapshots", "How many are kept"],
  ["weekly", "Weekly snapshots", "How many are kept"],
];
const LIFETIMES: Field[] = [
  ["expire", "Delete files older than", "For example 90d, or never"],
  ["versioning", "S3 versioning", "on, or suspended"],
  ["noncurrent", "Keep noncurrent S3 versions for", "For example 30d, or all"],
  ["object-lock", "Object lock", "on, or a default retention period for S3 uploads"],
];
const STORAGE: Field[] = [
  ["span", "Redundancy by size", "For example 4+2 or 64K:mirror3,64M:4+2"],
  ["block", "Storage class by block size", "For example 1M:FLASH,HDD"],
  ["stripe", "Stripe cell size", "The unit of checksums and caching, for example 256K"],
];

const ownText = (policy?: Policy) => (policy?.own ? policy.text : "");

function Fields({ of, policies, isOpen }: { of: Field[]; policies: Policy[]; isOpen: boolean }) {
  const field = ([name, label, example]: Field) => {
    const policy = policies.find((policy) => policy.name === name);
    const inherited = policy && !policy.own ? `${policy.text} (inherited)` : "not set";
    return (
      <label key={name}>
        {label}
        <input
          name={name}
          defaultValue={ownText(policy)}
          placeholder={inherited}
          readOnly={!isOpen}
          autocomplete="off"
          spellcheck={false}
        />
        {isOpen && <small>{example}</small>}
      </label>
    );
  };
  return <>{of.map(field)}</>;
}

const warning = (text: string) => (
  <p key={text} class="notice warn">
    <span>
      <Sentence text={capital(text)} />
    </span>
  </p>
);

export function Policies({ path, onClose }: { path: string; onClose: () => void }) {
  const loaded = useGet("/policies", { path });
  const [warnings, setWarnings] = useState<string[]>();
  const can = useCan();
  const isAdmin = can.grant || can.set_quota;
  const save = async (field: (name: string) => string) => {
    const text = (name: string) => field(name).trim();
    const isChanged = (name: string) => text(name) !== ownText(loaded.data?.policies.find((policy) => policy.name === name));
    const names = [...HISTORY, ...LIFETIMES, ...STORAGE].map(([name]) => name).filter(isChanged);
    if (names.length === 0) {
      onClose();
      return "";
    }
    const set = names.filter(text).map((name) => `${name}=${text(name)}`);
    const saved = await send("put", "/policies", { body: { path, set, unset: names.filter((name) => !text(name)) } });
    if (saved.warnings.length > 0) setWarnings(saved.warnings);
    else onClose();
    return `Saved the policies of ${nameOf(path)}.`;
  };
  if (warnings) {
    return (
      <Dialog title="The policies are saved" onClose={onClose}>
        {warnings.map(warning)}
      </Dialog>
    );
  }
  const verb = can.write && loaded.data ? "Save" : undefined;
  return (
    <Ask title={`Policies of ${nameOf(path)}`} verb={verb} act={save} onClose={onClose} onDone={() => {}}>
      <Await of={loaded}>
        {({ policies }) => (
          <>
            <p class="quiet">
              Policies apply to this directory and everything in it. Empty fields are inherited from the parent directory.{" "}
              {isAdmin
                ? "Changes that reduce retention take effect after one day."
                : "Only an admin of this directory can change retention."}
            </p>
            <div class="pairs">
              <Fields of={HISTORY} policies={policies} isOpen={isAdmin} />
            </div>
            <details open={policies.some((policy) => LIFETIMES.some(([name]) => name === policy.name))}>
              <summary>Expiry and S3 versions</summary>
              <div class="pairs">
                <Fields of={LIFETIMES} policies={policies} isOpen={isAdmin} />
              </div>
            </details>
            <details>
              <summary>How new files are stored</summary>
              <div class="stack">
                <Fields of={STORAGE} policies={policies} isOpen={can.write} />
              </div>
            </details>
          </>
        )}
      </Await>
    </Ask>
  );
}
