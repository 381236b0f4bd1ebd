// The dialog that sets the quota of a directory.

import { useState } from "preact/hooks";
import { send } from "../api/request";
import type { Usage } from "../api/types";
import { nameOf } from "../files/paths";
import { Ask } from "../ui/ask";
import { numberIn } from "../ui/fields";
import { bytes, counted } from "../words";

const UNITS = ["B", "KiB", "MiB", "GiB", "TiB", "PiB"];
const USUAL_UNIT = UNITS.indexOf("GiB");
const PARITY_MAX = 16;

/** A limit in bytes, and the fields with its number and its unit. */
function useSize(label: string, limit: number | null) {
  // The largest unit that shows the limit exactly, so that saving it unchanged changes nothing.
  const [unit, setUnit] = useState(limit ? UNITS.findLastIndex((_, power) => limit % 1024 ** power === 0) : USUAL_UNIT);
  const [number, setNumber] = useState(limit === null ? "" : `${limit / 1024 ** unit}`);
  const fields = (
    <div class="pairs">
      <label>
        {label}
        <input type="number" min="0" step="any" defaultValue={number} onInput={(event) => setNumber(event.currentTarget.value)} />
      </label>
      <label>
        Unit
        <select value={unit} onChange={(event) => setUnit(Number(event.currentTarget.value))}>
          {UNITS.map((name, power) => (
            <option key={name} value={power}>
              {name}
            </option>
          ))}
        </select>
      </label>
    </div>
  );
  return [number ? Math.round(Number(number) * 1024 ** unit) : null, fields] as const;
}

export function QuotaDialog({ usage, onClose }: { usage: Usage; onClose: () => void }) {
  const { path, quota, past_bytes, limit_history_bytes } = usage;
  const [size, sizeFields] = useSize("Size", quota?.bytes ?? null);
  const [history, historyFields] = useSize("History", limit_history_bytes);
  const removed = history === null || history === limit_history_bytes ? 0 : past_bytes - history;
  const act = async (field: (name: string) => string) => {
    const [files, parity] = [numberIn(field("files")) ?? null, numberIn(field("parity")) ?? null];
    const limits = { bytes: size, files, limit_history_bytes: history, min_parity: parity };
    await send("put", "/quota", { body: { path, ...limits, removes_history: field("removes_history") !== "" } });
    return `${Object.values(limits).every((limit) => limit === null) ? "Removed" : "Set"} the quota of ${nameOf(path)}.`;
  };
  return (
    <Ask title={`Quota of ${nameOf(path)}`} verb="Save" isRisky={removed > 0} act={act} onClose={onClose}>
      <p>
        This directory holds {bytes(usage.bytes)} in {counted(usage.entries, "file or directory", "files and directories")}. When a limit is
        exceeded, writes fail, but files can still be deleted. Leave a field empty for no limit.
      </p>
      {sizeFields}
      <label>
        Files and directories
        <input name="files" type="number" min="0" defaultValue={`${quota?.files ?? ""}`} />
      </label>
      {historyFields}
      <small>
        History holds {bytes(past_bytes)} of deleted and replaced files. When it exceeds the limit, the oldest files that are not in a
        snapshot are permanently removed.
      </small>
      {removed > 0 && (
        <label class="check">
          <input type="checkbox" name="removes_history" required />
          Permanently remove up to {bytes(removed)} now
        </label>
      )}
      <label>
        Minimum parity for new files
        <input name="parity" type="number" min="0" max={PARITY_MAX} defaultValue={`${usage.min_parity ?? ""}`} />
        <small>For example, both 4+2 and mirror3 have a parity of 2.</small>
      </label>
    </Ask>
  );
}
