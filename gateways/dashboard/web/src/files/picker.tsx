// Chooses a directory by walking to it.

import { useRef, useState } from "preact/hooks";
import { useGet } from "../api/load";
import { Icon } from "../ui/icon";
import { Empty, Filter } from "../ui/parts";
import { Await } from "../ui/states";
import { escaped, parent, pathText, visible } from "./paths";

const NAMES_MAX = 200;

export function Picker({ path, without, onPick }: { path: string; without: ReadonlySet<string>; onPick: (path: string) => void }) {
  const [prefix, setPrefix] = useState("");
  const page = useGet("/files", { path, prefix: escaped(prefix), sort: "name", limit: NAMES_MAX });
  const up = useRef<HTMLButtonElement>(null);
  const pick = (to: string) => {
    // The button that was pressed goes away.
    up.current?.focus();
    setPrefix("");
    onPick(to);
  };
  const { entries, next, sorted } = page.data ?? {};
  const mayHaveMore = next && (!sorted || entries?.at(-1)?.kind === "directory");
  const inner = entries?.filter((entry) => entry.kind === "directory" && !without.has(entry.path)) ?? [];
  const list = () => (
    <ul aria-label="Directories" aria-busy={!page.isCurrent}>
      {inner.map(({ name, path }) => (
        <li key={path}>
          <button type="button" onClick={() => pick(path)}>
            <Icon name="directory" />
            <bdi>{visible(name)}</bdi>
            <Icon name="right" />
          </button>
        </li>
      ))}
    </ul>
  );
  return (
    <div class="picker">
      <div class="tools">
        <button ref={up} type="button" aria-label="Up" title="Up" aria-disabled={path === "/"} autofocus onClick={() => pick(parent(path))}>
          <Icon name="up" />
        </button>
        <b role="status">
          <bdi>{pathText(path)}</bdi>
        </b>
      </div>
      {(prefix || mayHaveMore) && <Filter label="Directories that begin with" value={prefix} onInput={setPrefix} />}
      <div class="choices">
        <Await of={page}>{() => (inner.length > 0 ? list() : <Empty>No directories in here.</Empty>)}</Await>
      </div>
    </div>
  );
}
