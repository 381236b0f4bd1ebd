// What happened to the cluster, and what its admins did.

import { useState } from "preact/hooks";
import { useGet } from "../api/load";
import { toMs } from "../api/time";
import type { Reply } from "../api/types";
import { link, type Params } from "../route";
import { useCan } from "../shell/session";
import { Card, Choice, Filter, type Mark, matches, Sentence, Tag } from "../ui/parts";
import { Await } from "../ui/states";
import { Table } from "../ui/table";
import { capital, joined, moment, SECOND } from "../words";

const REFRESH_MS = 3 * SECOND;
const PAGE = 50;
const PAGE_MAX = 500;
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

/** The page of a log that is shown, and its filter. The registry cannot search, so a filter asks for the largest pages. */
function useLog() {
  const [trail, setTrail] = useState<string[]>([]);
  const [filter, setFilter] = useState("");
  const onFilter = (text: string) => {
    setFilter(text);
    setTrail([]);
  };
  return { trail, setTrail, filter, onFilter, query: { before: trail.at(-1), limit: filter ? PAGE_MAX : PAGE } };
}

const noMatch = (next: string | null) => `Nothing ${next ? "on this page " : ""}matches the filter.`;

function EventLog() {
  const { trail, setTrail, filter, onFilter, query } = useLog();
  const tools = <Filter label="Host, disk, level or word" value={filter} onInput={onFilter} />;
  return (
    <Card title="Events" note="What happened to hosts and disks, the newest first." tools={tools}>
      <Await of={useGet("/events", query, REFRESH_MS)}>
        {({ events, next }) => (
          <>
            <Table
              label="Events"
              isPlain
              rows={events.filter((event) => matches(filter, [event.text, event.host, event.disk, eventMark(event)[1]]))}
              first={PAGE}
              id={(event) => event.id}
              empty={filter ? noMatch(next) : "Nothing has happened yet."}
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

const actionOf = ({ operation }: { operation: string }) => OPERATIONS[operation] ?? operation.replaceAll("_", " ");

function AuditLog() {
  const { trail, setTrail, filter, onFilter, query } = useLog();
  const tools = <Filter label="User, action or path" value={filter} onInput={onFilter} />;
  return (
    <Card title="Audit log" note="Who changed the cluster, the newest first." tools={tools}>
      <Await of={useGet("/audit", query, REFRESH_MS)}>
        {({ entries, next }) => (
          <>
            <Table
              label="Audit log"
              isPlain
              rows={entries.filter((entry) => matches(filter, [entry.user, actionOf(entry), entry.object]))}
              first={PAGE}
              id={(entry) => entry.id}
              empty={filter ? noMatch(next) : "Nobody has changed anything yet."}
              columns={[
                ["When", (entry) => moment(toMs(entry.at)), "short"],
                ["Who", (entry) => entry.user],
                ["Action", actionOf, "short"],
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
