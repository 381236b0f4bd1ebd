// The users of the cluster, for its admins.

import { useState } from "preact/hooks";
import { type Loaded, useGet } from "../api/load";
import { send } from "../api/request";
import { nowMs, toMs } from "../api/time";
import type { Role, User } from "../api/types";
import { useSession } from "../shell/session";
import { Ask } from "../ui/ask";
import { Dialog } from "../ui/dialog";
import { Lifetime, numberIn, Owner } from "../ui/fields";
import { Icon } from "../ui/icon";
import { Card, Command, Tag } from "../ui/parts";
import { Await, Since } from "../ui/states";
import { Table } from "../ui/table";
import { moment, SECOND } from "../words";
import { Groups } from "./groups";
import { AccessKeys, Grants } from "./rights";

const REFRESH_MS = 10 * SECOND;

const ROLES: Record<Role, string> = {
  none: "can access only directories granted to the user",
  reader: "reads all files and their history",
  writer: "also writes, deletes and restores",
  admin: "also manages users, hosts, disks and quotas",
};

function Roles({ first }: { first: string }) {
  return (
    <fieldset>
      <legend>Role</legend>
      {Object.entries(ROLES).map(([role, words]) => (
        <label key={role} class="check">
          <input type="radio" name="role" value={role} required defaultChecked={role === first} />
          <span>
            <b>{role}</b> <span class="quiet">{words}</span>
          </span>
        </label>
      ))}
    </fieldset>
  );
}

type Step = { to: "add" } | { to: "change" | "expire" | "renew" | "remove"; user: User };

interface DialogProps {
  onAdded: (added: { name: string; login: string }) => void;
  onClose: () => void;
}

function Expire({ name, onClose }: { name: string; onClose: () => void }) {
  const act = async (field: (name: string) => string) => {
    await send("put", "/users/expiry", { body: { name, seconds: numberIn(field("seconds")) } });
    return `Changed when ${name} expires.`;
  };
  return (
    <Ask title={`Expiry of ${name}`} verb="Save" act={act} onClose={onClose}>
      <p>When {name} expires, the user's login, access keys and share links stop working. Extending the expiry makes them work again.</p>
      <Lifetime label="Expires after" endless="never" />
    </Ask>
  );
}

function Renew({ name, onAdded, onClose }: DialogProps & { name: string }) {
  const act = async () => {
    onAdded(await send("post", "/users/login", { body: { name } }));
    return "";
  };
  return (
    <Ask title={`New login for ${name}`} verb="Make login" isRisky act={act} onClose={onClose}>
      <p>
        The old login stops working, even for mounts and programs that are using it. So do the share links and access keys that this user
        has created. The user's role and grants are unchanged.
      </p>
    </Ask>
  );
}

function expires({ expires_at }: User) {
  if (!expires_at) return "never";
  return toMs(expires_at) > nowMs() ? moment(toMs(expires_at)) : <Tag mark={["warn", "expired"]} />;
}

function UserDialog({ step, onAdded, onClose }: DialogProps & { step: Step }) {
  if (step.to === "add") {
    const add = async (field: (name: string) => string) => {
      const [seconds, uid, gid] = ["seconds", "uid", "gid"].map((name) => numberIn(field(name)));
      onAdded(await send("post", "/users", { body: { name: field("name"), role: field("role") as Role, seconds, uid, gid } }));
      return "";
    };
    return (
      <Ask title="Add a user" verb="Add" act={add} onClose={onClose}>
        <label>
          Name
          <input name="name" required autocomplete="off" />
        </label>
        <Roles first="writer" />
        <Lifetime label="Expires after" endless="never" />
        <Owner otherwise="none" />
      </Ask>
    );
  }
  const { name, role } = step.user;
  if (step.to === "expire") return <Expire name={name} onClose={onClose} />;
  if (step.to === "renew") return <Renew name={name} onAdded={onAdded} onClose={onClose} />;
  const change = async (field: (name: string) => string) => {
    await send("put", "/users", { body: { name, role: field("role") as Role } });
    return `${name} has the role ${field("role")} now.`;
  };
  const remove = async () => {
    await send("delete", "/users", { query: { name } });
    return `Removed ${name}.`;
  };
  return step.to === "change" ? (
    <Ask title={`Role of ${name}`} verb="Save" act={change} onClose={onClose}>
      <Roles first={role} />
    </Ask>
  ) : (
    <Ask title={`Remove ${name}`} verb="Remove" isRisky act={remove} onClose={onClose}>
      <p>
        The login, the grants and the access keys of {name} are revoked, even for mounts and programs that are using them. No file is
        deleted.
      </p>
    </Ask>
  );
}

function Logins({ users }: { users: Loaded<{ users: User[] }> }) {
  const [step, setStep] = useState<Step>();
  const [added, setAdded] = useState<{ name: string; login: string }>();
  const self = useSession()?.user;
  const buttons = (user: User) => {
    const button = (words: string, label: string, to: Exclude<Step["to"], "add">) => (
      <button type="button" class="small" aria-label={`${label} ${user.name}`} onClick={() => setStep({ to, user })}>
        {words}
      </button>
    );
    return (
      <span class="tools end">
        {user.role !== "gateway" && button("Change role", "Change role of", "change")}
        {button("Expiry", "Expiry of", "expire")}
        {/* The admin's own session would end, and take the new login off the screen. */}
        {user.name !== self && button("New login", "New login for", "renew")}
        {button("Remove", "Remove", "remove")}
      </span>
    );
  };
  const add = (
    <button type="button" class="primary" onClick={() => setStep({ to: "add" })}>
      <Icon name="plus" />
      Add a user
    </button>
  );
  return (
    <Card title="Users" note="A role applies to the whole cluster." tools={add}>
      <Await of={users}>
        {({ users }) => (
          <Table
            label="Users"
            rows={users}
            first={50}
            id={(user) => user.name}
            empty="There are no users yet."
            columns={[
              ["Name", (user) => <b>{user.name}</b>, "wide"],
              ["Role", (user) => <Tag mark={["plain", user.role]} />],
              ["Owner", (user) => user.uid !== null && `${user.uid}:${user.gid}`],
              ["Added", (user) => <Since at={user.added_at} />],
              ["Last used", (user) => user.used_at && <Since at={user.used_at} />],
              ["Expires", expires],
              ["Actions", buttons, "number"],
            ]}
          />
        )}
      </Await>
      {step && <UserDialog step={step} onAdded={setAdded} onClose={() => setStep(undefined)} />}
      {added && !step && (
        <Dialog title={`The login of ${added.name}`} onClose={() => setAdded(undefined)}>
          <p>
            This login is shown only once. Treat it like a password: {added.name} pastes it into this dashboard, or into{" "}
            <code>eggsctl login</code>.
          </p>
          <Command line={added.login} />
        </Dialog>
      )}
    </Card>
  );
}

export function Users() {
  const users = useGet("/users", undefined, REFRESH_MS);
  return (
    <>
      <Logins users={users} />
      <Groups users={users.data?.users ?? []} />
      <Grants users={users.data?.users ?? []} />
      <AccessKeys users={users.data?.users ?? []} />
    </>
  );
}
