// The users of the cluster, for its admins.

import { useState } from "preact/hooks";
import { type Loaded, useGet } from "../api/load";
import { send } from "../api/request";
import type { Role, User } from "../api/types";
import { Ask } from "../ui/ask";
import { Dialog } from "../ui/dialog";
import { Icon } from "../ui/icon";
import { Card, Command, Tag } from "../ui/parts";
import { Await, Since } from "../ui/states";
import { Table } from "../ui/table";
import { SECOND } from "../words";
import { AccessKeys, Grants } from "./rights";

const REFRESH_MS = 10 * SECOND;

const ROLES: Record<Role, string> = {
  none: "has only the directories that are granted",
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

type Step = { to: "add" } | { to: "change" | "remove"; user: User };

function UserDialog({
  step,
  onAdded,
  onClose,
}: {
  step: Step;
  onAdded: (added: { name: string; login: string }) => void;
  onClose: () => void;
}) {
  if (step.to === "add") {
    const add = async (field: (name: string) => string) => {
      onAdded(await send("post", "/users", { body: { name: field("name"), role: field("role") as Role } }));
      return "";
    };
    return (
      <Ask title="Add a user" verb="Add" act={add} onClose={onClose}>
        <label>
          Name
          <input name="name" required autocomplete="off" />
        </label>
        <Roles first="writer" />
      </Ask>
    );
  }
  const { name, role } = step.user;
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
      <p>The login, the grants and the access keys of {name} end, also for mounts and programs that use them now. No file is deleted.</p>
    </Ask>
  );
}

function Logins({ users }: { users: Loaded<{ users: User[] }> }) {
  const [step, setStep] = useState<Step>();
  const [added, setAdded] = useState<{ name: string; login: string }>();
  const buttons = (user: User) => (
    <span class="tools end">
      {user.role !== "gateway" && (
        <button type="button" class="small" aria-label={`Change role of ${user.name}`} onClick={() => setStep({ to: "change", user })}>
          Change role
        </button>
      )}
      <button type="button" class="small" aria-label={`Remove ${user.name}`} onClick={() => setStep({ to: "remove", user })}>
        Remove
      </button>
    </span>
  );
  const add = (
    <button type="button" class="primary" onClick={() => setStep({ to: "add" })}>
      <Icon name="plus" />
      Add a user
    </button>
  );
  return (
    <Card title="Users" note="A role holds for the whole cluster." tools={add}>
      <Await of={users}>
        {({ users }) => (
          <Table
            label="Users"
            rows={users}
            first={50}
            isPlain
            id={(user) => user.name}
            empty="There are no users yet."
            columns={[
              ["Name", (user) => <b>{user.name}</b>, "wide"],
              ["Role", (user) => <Tag mark={["plain", user.role]} />],
              ["Added", (user) => <Since at={user.added_at} />],
              ["Actions", buttons, "number"],
            ]}
          />
        )}
      </Await>
      {step && <UserDialog step={step} onAdded={setAdded} onClose={() => setStep(undefined)} />}
      {added && !step && (
        <Dialog title={`The login of ${added.name}`} onClose={() => setAdded(undefined)}>
          <p>
            It is shown only now. Pass it on like a password: {added.name} pastes it into this dashboard, or into <code>eggsctl login</code>
            .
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
      <Grants users={users.data?.users ?? []} />
      <AccessKeys users={users.data?.users ?? []} />
    </>
  );
}
