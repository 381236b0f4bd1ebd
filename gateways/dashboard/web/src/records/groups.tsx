// The groups of users, for the cluster's admins.

import { useState } from "preact/hooks";
import { useGet } from "../api/load";
import { send } from "../api/request";
import type { User, UserGroup } from "../api/types";
import { Ask } from "../ui/ask";
import { Add, End } from "../ui/fields";
import { Card } from "../ui/parts";
import { Await } from "../ui/states";
import { Table } from "../ui/table";
import { SECOND } from "../words";

const REFRESH_MS = 10 * SECOND;

type Step = { to: "change"; group?: UserGroup } | { to: "remove"; group: UserGroup };

/** Without a `group`, it makes one. Only the differences are sent, so that the changes of other admins stay. */
function Members({ group, users, onClose }: { group?: UserGroup; users: User[]; onClose: () => void }) {
  const members = group?.members ?? [];
  const names = users.filter((user) => user.role !== "gateway").map((user) => user.name);
  const save = async (field: (name: string) => string) => {
    const name = group?.name ?? field("name");
    const changed = names.filter((user) => Boolean(field(`member ${user}`)) !== members.includes(user));
    const add = changed.filter((user) => !members.includes(user));
    const remove = changed.filter((user) => members.includes(user));
    await send("post", "/user-groups", { body: { name, add, remove } });
    return `Saved the group ${name}.`;
  };
  return (
    <Ask title={group ? `The group ${group.name}` : "Add a group"} verb="Save" act={save} onClose={onClose}>
      {!group && (
        <label>
          Name
          <input name="name" required autocomplete="off" />
        </label>
      )}
      <fieldset>
        <legend>Members</legend>
        {names.map((user) => (
          <label key={user} class="check">
            <input type="checkbox" name={`member ${user}`} defaultChecked={members.includes(user)} />
            {user}
          </label>
        ))}
      </fieldset>
    </Ask>
  );
}

export function Groups({ users }: { users: User[] }) {
  const groups = useGet("/user-groups", undefined, REFRESH_MS);
  const [step, setStep] = useState<Step>();
  const close = () => setStep(undefined);
  const remove = async ({ name }: UserGroup) => {
    await send("delete", "/user-groups", { query: { name } });
    return `Removed the group ${name}.`;
  };
  const buttons = (group: UserGroup) => (
    <span class="tools end">
      <End verb="Change" what={`the group ${group.name}`} onClick={() => setStep({ to: "change", group })} />
      <End verb="Remove" what={`the group ${group.name}`} onClick={() => setStep({ to: "remove", group })} />
    </span>
  );
  const add = <Add onClick={() => setStep({ to: "change" })}>Add a group</Add>;
  return (
    <Card title="Groups" note="Members inherit the directory access granted to their group." tools={add}>
      <Await of={groups}>
        {({ groups }) => (
          <Table
            label="Groups"
            rows={groups}
            first={50}
            isPlain
            id={(group) => group.name}
            empty="There are no groups."
            columns={[
              ["Name", (group) => <b>{group.name}</b>],
              ["Members", (group) => group.members.join(", "), "wide"],
              ["Actions", buttons, "number"],
            ]}
          />
        )}
      </Await>
      {step?.to === "change" && <Members group={step.group} users={users} onClose={close} />}
      {step?.to === "remove" && (
        <Ask title={`Remove the group ${step.group.name}`} verb="Remove" isRisky act={() => remove(step.group)} onClose={close}>
          <p>Its members lose its grants within seconds. No file is deleted.</p>
        </Ask>
      )}
    </Card>
  );
}
