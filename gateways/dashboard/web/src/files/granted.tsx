// A user without a role in the cluster starts at the directories that were granted.

import type { ComponentChildren } from "preact";
import { useEffect } from "preact/hooks";
import { useLoad } from "../api/load";
import { get } from "../api/request";
import { learnTime } from "../api/time";
import type { Grant } from "../api/types";
import { link, replace } from "../route";
import { QuotaMeter } from "../space/use";
import { Icon } from "../ui/icon";
import { Card, Tag } from "../ui/parts";
import { Await, Loading } from "../ui/states";
import { Table } from "../ui/table";
import { SECOND } from "../words";
import { pathText } from "./paths";

const REFRESH_MS = 10 * SECOND;

/** The state of a grant's directory, or of a key's. */
export function DirectoryState({ found, ready = true }: { found: Grant["found"]; ready?: boolean }) {
  if (!found) return <Tag mark={["warn", found === null ? "path not checked" : "moved or deleted"]} />;
  return <Tag mark={ready ? ["good", "ready"] : ["warn", "being applied"]} />;
}

const covers = (grant: Grant, path: string) => `${path}/`.startsWith(grant.path.replace(/\/?$/, "/"));

/** A directory that was not found can be anywhere below the root, so the server decides. */
const mayCover = (grant: Grant, path: string) => covers(grant, path) || (!grant.found && path !== "/");

async function load() {
  const { grants, now } = await get("/grants");
  learnTime(now);
  return grants;
}

function Directories({ tab, grants }: { tab: string; grants: Grant[] }) {
  const directory = (grant: Grant) => {
    const name = <bdi>{pathText(grant.path)}</bdi>;
    return (
      <span class="found">
        <Icon name="directory" />
        {grant.found !== false ? <a href={link(tab, { path: grant.path })}>{name}</a> : name}
      </span>
    );
  };
  const state = (grant: Grant) => (grant.found && grant.ready ? <QuotaMeter path={grant.path} /> : <DirectoryState {...grant} />);
  return (
    <Card title="Your directories">
      <Table
        label="Your directories"
        rows={grants}
        first={20}
        isPlain
        id={(grant) => `${grant.inode} ${grant.group}`}
        empty="You do not have access to any directory yet. Ask an admin to grant you access."
        columns={[
          ["Directory", directory, "wide"],
          ["Role", (grant) => <Tag mark={["plain", grant.group ? `${grant.role}, via group ${grant.group}` : grant.role]} />],
          ["Quota", state, "short"],
        ]}
      />
    </Card>
  );
}

/** Shows `children` if a grant may cover the path, and else the granted directories. Without a path, a single one is opened. */
export function Granted({ tab, path, children }: { tab: string; path?: string; children: ComponentChildren }) {
  const grants = useLoad("", load, REFRESH_MS);
  const only = path ? undefined : grants.data?.find((top, _, all) => all.every((grant) => grant.found && covers(top, grant.path)))?.path;
  useEffect(() => {
    if (only) replace(link(tab, { path: only }));
  }, [only, tab]);
  const show = (grants: Grant[]) => {
    if (only) return <Loading />;
    if (grants.some((grant) => mayCover(grant, path ?? "/"))) return children;
    // The root leads to a directory that was moved.
    const isAnyLost = tab === "files" && grants.some((grant) => !grant.found);
    return (
      <>
        <Directories tab={tab} grants={grants} />
        {isAnyLost && children}
      </>
    );
  };
  return <Await of={grants}>{show}</Await>;
}
