// What happened to the cluster, and what its admins did.

import { useState } from "preact/hooks";
import { useGet } from "../api/load";
import { toMs } from "../api/time";
import type { Reply } from "../api/types";
import { link, type Params } from "../route";
import { useCan } from "../shell/session";
import { Card, Choice, type Mark, Sentence, Tag } from "../ui/parts";
import { Await } from "../ui/states";
import { Table } from "../ui/table";
import { capital, joined, moment, SECOND } from "../words";

const REFRESH_MS = 3 * SECOND;
const PAGE = 50;
/** The operations whose names are not the words of `eggsctl`. */
const OPERATIONS: Record<string, string> = {
  put_pin: "make snapshot",
  delete_pin: "remove snapshot",
  put_job: "start job",
  set_flags: "change disk",
  forget_block_services: "forget disk",
};

function eventMark({ ended, severity }: Reply<"/events">["events"][number]): Mark {
  if (ended) return ["good", "resolved"];
  return [severity === "critical" ? "bad" : severity === "warning" ? "warn" : "plain", severity];
}

/** `trail` has the `before` of each page that was turned to. */
function Pages({ trail, next, onTurn }: { trail: string[]; next: string | null; onTurn: (trail: string[]) => void }) {
  if (trail.length === 0 && !next) return null;
  return (
    <div class="tools end">
      <button type="button" aria-disabled={trail.length === 0} onClick={() => onTurn(trail.slice(0, -1))}>
        Newer
      </button>
      <button type="button" aria-disabled={!next} onClick={() => next && onTurn([...trail, next])}>
        Older
      </button>
    </div>
  );
}

function EventLog() {
  const [trail, setTrail] = useState<string[]>([]);
  return (
    <Card title="Events" note="What happened to hosts and disks, the newest first.">
      <Await of={useGet("/events", { before: trail.at(-1), limit: PAGE }, REFRESH_MS)}>
        {({ events, next }) => (
          <>
            <Table
              label="Events"
              isPlain
              rows={events}
              first={PAGE}
              id={(event) => event.id}
              empty="Nothing has happened yet."
              columns={[
                ["When", (event) => moment(toMs(event.at)), "short"],
                ["Level", (event) => <Tag mark={eventMark(event)} />, "short"],
                ["What", (event) => <Sentence text={capital(event.text)} />, "wide"],
              ]}
            />
            <Pages trail={trail} next={next} onTurn={setTrail} />
          </>
        )}
      </Await>
    </Card>
  );
}

function AuditLog() {
  const [trail, setTrail] = useState<string[]>([]);
  return (
    <Card title="Audit log" note="Who changed the cluster, the newest first.">
      <Await of={useGet("/audit", { before: trail.at(-1), limit: PAGE }, REFRESH_MS)}>
        {({ entries, next }) => (
          <>
            <Table
              label="Audit log"
              isPlain
              rows={entries}
              first={PAGE}
              id={(entry) => entry.id}
              empty="Nobody has changed anything yet."
              columns={[
                ["When", (entry) => moment(toMs(entry.at)), "short"],
                ["Who", (entry) => entry.user],
                ["Action", (entry) => OPERATIONS[entry.operation] ?? entry.operation.replaceAll("_", " "), "short"],
                ["What", (entry) => joined([entry.object, entry.reported && "(reported by the client)"], " "), "wide"],
              ]}
            />
            <Pages trail={trail} next={next} onTurn={setTrail} />
          </>
        )}
      </Await>
    </Card>
  );
}

export function Events({ params }: { params: Params }) {
  if (!useCan().administer) return <EventLog />;
  const isAudit = params.log === "audit";
  return (
    <>
      <Choice
        label="Log"
        of={[
          ["Events", link("events"), !isAudit],
          ["Audit log", link("events", { log: "audit" }), isAudit],
        ]}
      />
      {isAudit ? <AuditLog /> : <EventLog />}
    </>
  );
}
