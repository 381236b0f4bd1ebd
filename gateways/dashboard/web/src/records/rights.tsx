// Grants and access keys: those of all users for the cluster's admins, and else those that the user manages.

import { useState } from "preact/hooks";
import { useGet } from "../api/load";
import { send } from "../api/request";
import type { AccessKey, Grant, User } from "../api/types";
import { DirectoryState } from "../files/granted";
import { escaped, pathText } from "../files/paths";
import { Ask } from "../ui/ask";
import { Dialog } from "../ui/dialog";
import { Add, End, numberIn, Owner, PathInput, Select } from "../ui/fields";
import { Card, Command, Facts, Tag } from "../ui/parts";
import { Await, Since } from "../ui/states";
import { type Column, Table } from "../ui/table";
import { capital, SECOND } from "../words";

const REFRESH_MS = 5 * SECOND;
/** The user whose grants unsigned requests of S3 have. Its first grant adds it. */
const ANONYMOUS = "anonymous";

/** The empty name comes first, so that no user is chosen by mistake. */
const namesOf = (users: User[]) => ["", ...users.filter((user) => user.role !== "gateway").map((user) => user.name)];

/** Only the cluster's admins know the `users`. Others have their own `directories` to choose from. */
interface Props {
  users?: User[];
  directories?: string[];
}

const holderOf = (grant: Grant) => (grant.group ? `the group ${grant.group}` : grant.user);

function NewGrant({ users, directories, onClose }: Props & { onClose: () => void }) {
  const [kind, setKind] = useState("user");
  const add = async (field: (name: string) => string) => {
    await send("put", "/grants", { body: { [kind]: field("name"), path: escaped(field("path")), role: field("role") as Grant["role"] } });
    return `${field("name")} has the role ${field("role")} in ${field("path")} now.`;
  };
  return (
    <Ask title="Grant directory access" verb="Grant" act={add} onClose={onClose}>
      <div class="pairs">
        <label>
          To
          <select value={kind} onChange={(event) => setKind(event.currentTarget.value)}>
            <option value="user">one person</option>
            <option value="group">a group</option>
          </select>
        </label>
        {users && kind === "user" ? (
          <Select label="User" name="name" of={new Set([...namesOf(users), ANONYMOUS])} />
        ) : (
          <label>
            {capital(kind)}
            <input name="name" required autocomplete="off" />
          </label>
        )}
      </div>
      <PathInput label="Directory" of={directories?.map(pathText)} />
      <Select label="Role" name="role" of={["reader", "writer", "admin"]} />
      {users && <p class="quiet">Directories granted to {ANONYMOUS} are open to anyone who can reach an S3 gateway.</p>}
    </Ask>
  );
}

export function Grants({ users, directories }: Props) {
  const grants = useGet("/grants", { managed: true }, REFRESH_MS);
  const [step, setStep] = useState<"add" | Grant>();
  const close = () => setStep(undefined);
  const revoke = async (grant: Grant) => {
    const { user, group, inode } = grant;
    await send("delete", "/grants", { query: group ? { group, inode } : { user, inode } });
    return `Revoked the grant of ${holderOf(grant)}.`;
  };
  const what = (grant: Grant) => `${pathText(grant.path)} from ${holderOf(grant)}`;
  return (
    <Card
      title="Grants"
      note="A grant gives a user or group a role in a directory and everything in it."
      tools={<Add onClick={() => setStep("add")}>Grant directory access</Add>}
    >
      <Await of={grants}>
        {({ grants }) => (
          <Table
            label="Grants"
            rows={grants}
            first={50}
            isPlain
            id={(_, index) => index}
            empty="There are no grants."
            columns={[
              ["To", (grant) => <b>{holderOf(grant)}</b>],
              ["Directory", (grant) => <bdi>{pathText(grant.path)}</bdi>, "wide"],
              ["Role", (grant) => <Tag mark={["plain", grant.role]} />],
              ["State", (grant) => <DirectoryState found={grant.found} ready={grant.ready} />],
              ["Actions", (grant) => <End verb="Revoke" what={what(grant)} onClick={() => setStep(grant)} />, "number"],
            ]}
          />
        )}
      </Await>
      {step === "add" && <NewGrant users={users} directories={directories} onClose={close} />}
      {step && step !== "add" && (
        <Ask title={`Revoke ${what(step)}`} verb="Revoke" isRisky act={() => revoke(step)} onClose={close}>
          <p>Mounts and programs of {holderOf(step)} lose this grant within seconds. No file is deleted.</p>
        </Ask>
      )}
    </Card>
  );
}

interface MadeKey {
  id: string;
  secret: string;
  endpoint: string | null;
  root: string;
}

function NewKey({ made: { id, secret, endpoint, root }, onClose }: { made: MadeKey; onClose: () => void }) {
  const example = `${root.replace(/\/+$/, "")}/a/b.txt`;
  return (
    <Dialog title="The new access key" onClose={onClose}>
      <p>The secret key is shown only once. Treat it like a password.</p>
      <Facts
        of={[
          ["Endpoint", endpoint ? <Command key="endpoint" line={endpoint} /> : "Unknown. Ask the administrator of your S3 gateway."],
          ["Access key", <Command key="id" line={id} />],
          ["Secret key", <Command key="secret" line={secret} />],
          ["Buckets", <bdi key="root">{`Each directory in ${root} is a bucket. For example, ${example} is s3://a/b.txt.`}</bdi>],
        ]}
      />
    </Dialog>
  );
}

/** The root of a key is `/` unless another one is chosen, as in `eggsctl s3 key add`. So a bucket has one name for everybody. */
export function AccessKeys({ users, directories = [] }: Props) {
  const keys = useGet("/access-keys", undefined, REFRESH_MS);
  const [step, setStep] = useState<"add" | AccessKey>();
  const [added, setAdded] = useState<MadeKey>();
  const close = () => setStep(undefined);
  const add = async (field: (name: string) => string) => {
    const owner = { user: field("user") || undefined, uid: numberIn(field("uid")), gid: numberIn(field("gid")) };
    const body = { ...owner, root: escaped(field("path")), read_only: field("read_only") !== "" };
    setAdded({ ...(await send("post", "/access-keys", { body })), root: field("path") });
    return "";
  };
  const remove = async ({ id }: AccessKey) => {
    await send("delete", "/access-keys", { query: { id } });
    return `Removed ${id}.`;
  };
  const user: Column<AccessKey>[] = users ? [["User", (key) => <b>{key.user}</b>]] : [];
  const tools = <Add onClick={() => setStep("add")}>Make a key</Add>;
  return (
    <Card title="Access keys" note={`S3 clients that use a key have ${users ? "its user's" : "your"} permissions.`} tools={tools}>
      <Await of={keys}>
        {({ keys }) => (
          <Table
            label="Access keys"
            rows={keys}
            first={50}
            id={(key) => key.id}
            empty="There are no access keys."
            columns={[
              ...user,
              ["Id", (key) => <code>{key.id}</code>],
              ["Buckets in", (key) => <bdi>{pathText(key.root)}</bdi>, "wide"],
              ["Access", (key) => (key.read_only ? "read-only" : "same as the user")],
              ["Owner", (key) => `${key.uid}:${key.gid}`],
              ["State", (key) => <DirectoryState found={key.found} />],
              ["Added", (key) => <Since at={key.added_at} />],
              ["Actions", (key) => <End verb="Remove" what={key.id} onClick={() => setStep(key)} />, "number"],
            ]}
          />
        )}
      </Await>
      {step === "add" && (
        <Ask title="Make an access key" verb="Make key" act={add} onClose={close}>
          {users && <Select label="User" name="user" of={namesOf(users)} />}
          <PathInput label="The directory whose subdirectories are the buckets" of={["/", ...directories.map(pathText)]} />
          {users && <Owner otherwise="same as the user" />}
          <label class="check">
            <input type="checkbox" name="read_only" />
            Read-only
          </label>
          <p class="quiet">Deleted and replaced objects use space for as long as their directory keeps its history.</p>
        </Ask>
      )}
      {step && step !== "add" && (
        <Ask title={`Remove ${step.id}`} verb="Remove" isRisky act={() => remove(step)} onClose={close}>
          <p>S3 gateways will stop accepting {step.user}'s key within ten seconds. No file is deleted.</p>
        </Ask>
      )}
      {added && !step && <NewKey made={added} onClose={() => setAdded(undefined)} />}
    </Card>
  );
}
