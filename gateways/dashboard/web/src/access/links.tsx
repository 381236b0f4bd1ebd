// Share links: the dialog that makes one, and the list that revokes them.

import { useState } from "preact/hooks";
import { useGet } from "../api/load";
import { send } from "../api/request";
import { toMs } from "../api/time";
import type { Instant, Reply } from "../api/types";
import { nameOf, pathText } from "../files/paths";
import { useCan } from "../shell/session";
import { Ask } from "../ui/ask";
import { Dialog } from "../ui/dialog";
import { End, Lifetime } from "../ui/fields";
import { Card, Command } from "../ui/parts";
import { Await, Since } from "../ui/states";
import { type Column, Table } from "../ui/table";
import { moment, SECOND } from "../words";

const LOOPBACK = /^(localhost|127\.[\d.]+|\[::1\])$/;
const REFRESH_MS = 10 * SECOND;

type Link = Reply<"/shares">["links"][number];

export function ShareDialog({ path, at, onClose }: { path: string; at?: Instant; onClose: () => void }) {
  const [made, setMade] = useState<Reply<"/shares", "post">>();
  const title = `Share ${nameOf(path)}`;
  if (made) {
    return (
      <Dialog title={title} onClose={onClose}>
        <p>The link is shown only once. It works until {moment(toMs(made.expires_at))}, unless you revoke it under Access.</p>
        <Command line={location.origin + made.url} />
        {LOOPBACK.test(location.hostname) && (
          <p class="notice warn">
            This address works only on this machine. Never point a tunnel at it, because anyone using the tunnel would be an admin. To serve
            links to other people, start the cluster with the option --links-listen, and use that port.
          </p>
        )}
        {made.password && (
          <>
            <p>Send the password separately. Any user name works with it.</p>
            <Command line={made.password} />
          </>
        )}
        {made.kept_until && (
          <p class="notice warn">
            The shared version may expire from history before the link does, on {moment(toMs(made.kept_until))}. Create a snapshot to keep
            it.
          </p>
        )}
      </Dialog>
    );
  }
  const share = async (field: (name: string) => string) => {
    const body = { path, at, seconds: Number(field("seconds")), password: field("password") !== "" };
    setMade(await send("post", "/shares", { body }));
    return "";
  };
  return (
    <Ask title={title} verb="Make link" act={share} onClose={onClose} onDone={() => {}}>
      <p>
        Everybody who has the link can read this without a login, {at ? `as it was on ${moment(toMs(at))}` : "with all later changes"}. The
        link shows nothing else, and stops working if you lose access.
      </p>
      <Lifetime label="Expires after" />
      <label class="check">
        <input type="checkbox" name="password" />
        Add a password
      </label>
    </Ask>
  );
}

export function ShareLinks() {
  const links = useGet("/shares", undefined, REFRESH_MS);
  const [ending, setEnding] = useState<Link>();
  const revoke = async ({ id, path }: Link) => {
    await send("delete", "/shares", { query: { id } });
    return `Revoked the link to ${nameOf(path)}.`;
  };
  const maker: Column<Link>[] = useCan().administer ? [["User", (link) => link.user && <b>{link.user}</b>]] : [];
  return (
    <Card title="Share links" note="Anyone with a link can read the shared file or directory without logging in.">
      <Await of={links}>
        {({ links }) => (
          <Table
            label="Share links"
            rows={links}
            first={50}
            id={(link) => link.id}
            empty="There are no links. To make one, select a file or directory under Files and press Share."
            columns={[
              ["Path", (link) => <bdi>{pathText(link.path)}</bdi>, "wide"],
              ...maker,
              ["Shows", (link) => (link.at ? moment(toMs(link.at)) : "latest version")],
              ["Created", (link) => <Since at={link.made_at} />],
              ["Expires", (link) => moment(toMs(link.expires_at))],
              [
                "Actions",
                (link) => <End verb="Revoke" what={`the link to ${nameOf(link.path)}`} onClick={() => setEnding(link)} />,
                "number",
              ],
            ]}
          />
        )}
      </Await>
      {ending && (
        <Ask
          title={`Revoke the link to ${nameOf(ending.path)}`}
          verb="Revoke"
          isRisky
          act={() => revoke(ending)}
          onClose={() => setEnding(undefined)}
        >
          <p>The link stops working, and its downloads end within seconds. No file is deleted.</p>
        </Ask>
      )}
    </Card>
  );
}
