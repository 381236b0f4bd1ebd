// Where the backups of the metadata are, how old they are, and how the last trial restore went.

import type { Backups } from "../api/types";
import { Card, Command, Facts, Tag } from "../ui/parts";
import { Table } from "../ui/table";
import { ago, bytes, capital, duration, joined, SECOND } from "../words";

type Place = Backups["places"][number];

function State({ place: { problem, late, age_seconds } }: { place: Place }) {
  if (late) return <Tag mark={["bad", "late"]} />;
  if (problem) return <Tag mark={["warn", "failing"]} />;
  return <Tag mark={age_seconds === null ? ["plain", "starting"] : ["good", "ok"]} />;
}

function drillWords(drill: Backups["drill"]): string {
  if (!drill) return "Never";
  const outcome = drill.problem ? `failed: ${drill.problem}` : "passed";
  return capital(`${ago(drill.age_seconds * SECOND)}, from ${drill.place}, ${outcome}`);
}

export function BackupsCard({ backups }: { backups: Backups }) {
  return (
    <Card title="Backups" note={`The metadata is backed up: ${backups.text}.`}>
      <Table
        label="Backup locations"
        rows={backups.places}
        id={(place) => place.block_service}
        empty="There are no backups yet."
        columns={[
          ["Location", (place) => joined([place.name, place.encrypted && "encrypted"]), "wide"],
          ["State", (place) => <State place={place} />],
          ["Age", (place) => place.age_seconds !== null && duration(place.age_seconds * SECOND), "number"],
          ["Size", (place) => bytes(place.bytes), "number"],
          ["Problem", (place) => place.problem, "wide"],
        ]}
      />
      <Facts
        of={[
          ["Last restore test", drillWords(backups.drill)],
          ["Try a restore", <Command key="drill" line="eggsctl backup verify" />],
        ]}
      />
    </Card>
  );
}
