// The dialog that sets the quota of a directory.

import { useState } from "preact/hooks";
import { send } from "../api/request";
import type { Usage } from "../api/types";
import { nameOf } from "../files/paths";
import { Ask } from "../ui/ask";
import { bytes, counted } from "../words";

const UNITS = ["B", "KiB", "MiB", "GiB", "TiB", "PiB"];
const USUAL_UNIT = UNITS.indexOf("GiB");

export function QuotaDialog({ usage, onClose }: { usage: Usage; onClose: () => void }) {
  const { path, quota } = usage;
  const limit = quota?.bytes;
  // The largest unit that shows the limit exactly, so that saving it unchanged changes nothing.
  const unit = limit ? UNITS.findLastIndex((_, power) => limit % 1024 ** power === 0) : USUAL_UNIT;
  const [chosen, setChosen] = useState(`${unit}`);
  const act = async (field: (name: string) => string) => {
    const size = field("size") ? Math.round(Number(field("size")) * 1024 ** Number(field("unit"))) : null;
    const files = field("files") ? Number(field("files")) : null;
    await send("put", "/quota", { body: { path, bytes: size, files } });
    return `${size === null && files === null ? "Removed" : "Set"} the quota of ${nameOf(path)}.`;
  };
  return (
    <Ask title={`Quota of ${nameOf(path)}`} verb="Save" act={act} onClose={onClose}>
      <p>
        It holds {bytes(usage.bytes)} in {counted(usage.entries, "file or directory", "files and directories")}. Above a limit, programs
        cannot write, but can always delete. An empty field is no limit.
      </p>
      <div class="tools">
        <label>
          Size
          <input name="size" type="number" min="0" step="any" defaultValue={limit == null ? "" : `${limit / 1024 ** unit}`} />
        </label>
        <label>
          Unit
          <select name="unit" value={chosen} onChange={(event) => setChosen(event.currentTarget.value)}>
            {UNITS.map((name, power) => (
              <option key={name} value={power}>
                {name}
              </option>
            ))}
          </select>
        </label>
      </div>
      <label>
        Files and directories
        <input name="files" type="number" min="0" defaultValue={`${quota?.files ?? ""}`} />
      </label>
    </Ask>
  );
}
