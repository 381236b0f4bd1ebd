// A user without a role in the cluster starts at the directories that were granted, and cannot list those above them.

import type { ComponentChildren } from "preact";
import { useLoad } from "../api/load";
import { get } from "../api/request";
import { learnTime } from "../api/time";
import type { Grant } from "../api/types";
import { link } from "../route";
import { Card, Tag } from "../ui/parts";
import { Await } from "../ui/states";
import { Table } from "../ui/table";
import { SECOND } from "../words";
import { pathText } from "./paths";

const REFRESH_MS = 10 * SECOND;

/** The state of a grant's directory, or of a key's. */
export function DirectoryState({ found, ready = true }: { found: Grant["found"]; ready?: boolean }) {
  if (!found) return <Tag mark={["warn", found === null ? "path not checked" : "moved or deleted"]} />;
  return <Tag mark={ready ? ["good", "ready"] : ["warn", "being marked"]} />;
}

/** A directory that was not found can be anywhere below the root, so the server decides. */
const mayCover = (grant: Grant, path: string) =>
  path === "/" ? grant.path === "/" : !grant.found || `${path}/`.startsWith(grant.path.replace(/\/?$/, "/"));

async function load() {
  const { grants, now } = await get("/grants");
  learnTime(now);
  return grants;
}

/** Shows `children` if a grant may cover the path, and else the granted directories. */
export function Granted({ tab, path, children }: { tab: string; path: string; children: ComponentChildren }) {
  const directory = (grant: Grant) => {
    const name = <bdi>{pathText(grant.path)}</bdi>;
    return grant.found !== false ? <a href={link(tab, { path: grant.path })}>{name}</a> : name;
  };
  const list = (grants: Grant[]) => (
    <Card title="Your directories" note="A grant that is newer than this session needs a new link from eggsctl dashboard.">
      <Table
        label="Your directories"
        rows={grants}
        first={50}
        isPlain
        id={(_, index) => index}
        empty="No directory was granted to you yet."
        columns={[
          ["Directory", directory, "wide"],
          ["Role", (grant) => <Tag mark={["plain", grant.role]} />],
          ["State", (grant) => <DirectoryState found={grant.found} ready={grant.ready} />],
        ]}
      />
    </Card>
  );
  const grants = useLoad("", load, REFRESH_MS);
  return <Await of={grants}>{(grants) => (grants.some((grant) => mayCover(grant, path)) ? children : list(grants))}</Await>;
}
