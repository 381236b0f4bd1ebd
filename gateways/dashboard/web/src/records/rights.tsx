// The grants and the access keys of all users, for the cluster's admins.

import type { ComponentChildren } from "preact";
import { useState } from "preact/hooks";
import { useGet } from "../api/load";
import { send } from "../api/request";
import type { AccessKey, Grant, User } from "../api/types";
import { DirectoryState } from "../files/granted";
import { escaped, pathText } from "../files/paths";
import { Ask } from "../ui/ask";
import { Dialog } from "../ui/dialog";
import { Icon } from "../ui/icon";
import { Card, Command, Facts, Tag } from "../ui/parts";
import { Await, Since } from "../ui/states";
import { Table } from "../ui/table";
import { SECOND } from "../words";

const REFRESH_MS = 5 * SECOND;
/** The user whose grants unsigned requests of S3 have. Its first grant adds it. */
const ANONYMOUS = "anonymous";

/** The empty name comes first, so that no user is chosen by mistake. */
const namesOf = (users: User[]) => ["", ...users.filter((user) => user.role !== "gateway").map((user) => user.name)];

function Select({ label, name, of }: { label: string; name: string; of: Iterable<string> }) {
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

function PathInput({ label, first }: { label: string; first?: string }) {
  return (
    <label>
      {label}
      <input name="path" required pattern="/.*" title="A path that begins with a slash" autocomplete="off" defaultValue={first} />
    </label>
  );
}

function IdInput({ label, name }: { label: string; name: string }) {
  return (
    <label>
      {label}
      <input name={name} type="number" required min="0" max={2 ** 32 - 1} />
    </label>
  );
}

function Add({ onClick, children }: { onClick: () => void; children: ComponentChildren }) {
  return (
    <button type="button" onClick={onClick}>
      <Icon name="plus" />
      {children}
    </button>
  );
}

function End({ verb, what, onClick }: { verb: string; what: string; onClick: () => void }) {
  return (
    <button type="button" class="small" aria-label={`${verb} ${what}`} onClick={onClick}>
      {verb}
    </button>
  );
}

export function Grants({ users }: { users: User[] }) {
  const grants = useGet("/grants", undefined, REFRESH_MS);
  const [step, setStep] = useState<"add" | Grant>();
  const close = () => setStep(undefined);
  const add = async (field: (name: string) => string) => {
    await send("put", "/grants", { body: { user: field("user"), path: escaped(field("path")), role: field("role") as Grant["role"] } });
    return `${field("user")} has the role ${field("role")} in ${field("path")} now.`;
  };
  const revoke = async ({ user, inode }: Grant) => {
    await send("delete", "/grants", { query: { user, inode } });
    return `Revoked the grant of ${user}.`;
  };
  const what = (grant: Grant) => `${pathText(grant.path)} from ${grant.user}`;
  return (
    <Card
      title="Grants"
      note="A grant applies to a directory and everything in it."
      tools={<Add onClick={() => setStep("add")}>Grant a directory</Add>}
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
              ["User", (grant) => <b>{grant.user}</b>],
              ["Directory", (grant) => <bdi>{pathText(grant.path)}</bdi>, "wide"],
              ["Role", (grant) => <Tag mark={["plain", grant.role]} />],
              ["State", (grant) => <DirectoryState found={grant.found} ready={grant.ready} />],
              ["Actions", (grant) => <End verb="Revoke" what={what(grant)} onClick={() => setStep(grant)} />, "number"],
            ]}
          />
        )}
      </Await>
      {step === "add" && (
        <Ask title="Grant a directory" verb="Grant" act={add} onClose={close}>
          <Select label="User" name="user" of={new Set([...namesOf(users), ANONYMOUS])} />
          <PathInput label="Directory" />
          <Select label="Role" name="role" of={["reader", "writer", "admin"]} />
          <p class="quiet">What is granted to {ANONYMOUS} is open to everybody who reaches an S3 gateway.</p>
        </Ask>
      )}
      {step && step !== "add" && (
        <Ask title={`Revoke ${what(step)}`} verb="Revoke" isRisky act={() => revoke(step)} onClose={close}>
          <p>Mounts and programs of {step.user} lose this grant within seconds. No file is deleted.</p>
        </Ask>
      )}
    </Card>
  );
}

export function AccessKeys({ users }: { users: User[] }) {
  const keys = useGet("/access-keys", undefined, REFRESH_MS);
  const [step, setStep] = useState<"add" | AccessKey>();
  const [added, setAdded] = useState<{ id: string; secret: string }>();
  const close = () => setStep(undefined);
  const add = async (field: (name: string) => string) => {
    const [uid, gid] = [Number(field("uid")), Number(field("gid"))];
    const body = { user: field("user"), root: escaped(field("path")), uid, gid, read_only: field("read_only") !== "" };
    setAdded(await send("post", "/access-keys", { body }));
    return "";
  };
  const remove = async ({ id }: AccessKey) => {
    await send("delete", "/access-keys", { query: { id } });
    return `Removed ${id}.`;
  };
  const tools = <Add onClick={() => setStep("add")}>Make a key</Add>;
  return (
    <Card title="Access keys" note="With a key, programs act as its user through S3." tools={tools}>
      <Await of={keys}>
        {({ keys }) => (
          <Table
            label="Access keys"
            rows={keys}
            first={50}
            id={(key) => key.id}
            empty="There are no access keys."
            columns={[
              ["User", (key) => <b>{key.user}</b>],
              ["Id", (key) => <code>{key.id}</code>],
              ["Buckets in", (key) => <bdi>{pathText(key.root)}</bdi>, "wide"],
              ["Access", (key) => (key.read_only ? "read-only" : "as the user")],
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
          <Select label="User" name="user" of={namesOf(users)} />
          <PathInput label="The directory whose subdirectories are the buckets" first="/" />
          <IdInput label="Owner of new files (uid)" name="uid" />
          <IdInput label="Group of new files (gid)" name="gid" />
          <label class="check">
            <input type="checkbox" name="read_only" />
            Read-only
          </label>
          <p class="quiet">Deleted and replaced objects use space for as long as their directory keeps its history.</p>
        </Ask>
      )}
      {step && step !== "add" && (
        <Ask title={`Remove ${step.id}`} verb="Remove" isRisky act={() => remove(step)} onClose={close}>
          <p>Gateways refuse this key of {step.user} within ten seconds. No file is deleted.</p>
        </Ask>
      )}
      {added && !step && (
        <Dialog title="The new access key" onClose={() => setAdded(undefined)}>
          <p>The secret is shown only now. Pass it on like a password.</p>
          <Facts
            of={[
              ["Id", <Command key="id" line={added.id} />],
              ["Secret", <Command key="secret" line={added.secret} />],
            ]}
          />
        </Dialog>
      )}
    </Card>
  );
}
