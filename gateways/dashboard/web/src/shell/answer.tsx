// The one answer on top, and a card for each problem.

import { useState } from "preact/hooks";
import type { Loaded } from "../api/load";
import { toMs } from "../api/time";
import type { Answer, Problem } from "../api/types";
import { ActionButton } from "../hosts/action";
import { link } from "../route";
import { Icon, type IconName } from "../ui/icon";
import { Bar, Card, Command, Facts, type Level, Sentence } from "../ui/parts";
import { Since } from "../ui/states";
import { bytes, capital, count, counted, duration, joined, SECOND, timeOfDay } from "../words";
import { useCan } from "./session";

const LEVELS: Record<Answer["state"], Level> = {
  safe: "good",
  attention: "warn",
  at_risk: "bad",
  lost: "bad",
  unavailable: "bad",
  unknown: "plain",
};
const SEVERITIES: Record<Problem["severity"], Level> = { critical: "bad", warning: "warn", note: "plain" };
/** More cards would push the tab off the screen. */
const PROBLEMS_FIRST = 2;
const PLACES_NAMED_MAX = 3;

function Places({ places }: { places: Problem["where"] }) {
  return (
    <span class="places">
      {places.slice(0, PLACES_NAMED_MAX).map(({ host, disk, path }) => (
        <a key={disk ?? host} href={link("hosts", disk ? { disk } : { find: host })}>
          {joined([host, path], ": ")}
        </a>
      ))}
      {places.length > PLACES_NAMED_MAX && `and ${count(places.length - PLACES_NAMED_MAX)} more`}
    </span>
  );
}

function Repair({ of: { bytes_done, bytes_total, seconds_left } }: { of: NonNullable<Problem["progress"]> }) {
  const words = joined([`${bytes(bytes_done)} of ${bytes(bytes_total)}`, seconds_left && `${duration(seconds_left * SECOND)} left`]);
  return (
    <>
      <Bar parts={[["used", bytes_done]]} whole={bytes_total} label="Progress" />
      <small>{words}</small>
    </>
  );
}

function ProblemCard({ problem }: { problem: Problem }) {
  const { title, what, where, since, next, advice, command, action, progress } = problem;
  const mayAct = useCan().administer && action;
  const remedy = mayAct ? <ActionButton action={mayAct} /> : command && <Command line={command} />;
  // Reconnecting a missing drive is often enough, and the first line of the advice says how. Removing it cannot be undone.
  const isRemoval = command?.startsWith("eggsctl disk remove") ?? false;
  const [harmless = "", ...drastic] = advice.split("\n");
  return (
    <li class={`card problem ${SEVERITIES[problem.severity]}`} data-kind={problem.kind}>
      <div class="apart">
        <h2>
          <i class="key" />
          <Sentence text={capital(title)} />
        </h2>
        {!isRemoval && remedy}
      </div>
      {isRemoval && (
        <p class="advice">
          <Sentence text={capital(harmless)} />
        </p>
      )}
      <Facts
        of={[
          ["Where", where.length > 0 && <Places key="where" places={where} />],
          ["Began", since && <Since key="since" at={since} />],
          ["What happens next", next && <Sentence key="next" text={capital(next)} />],
          ["Progress", progress && progress.bytes_total > 0 && <Repair key="progress" of={progress} />],
        ]}
      />
      {isRemoval && (
        <details>
          <summary>If the drive is broken or gone</summary>
          <p class="advice">
            <Sentence text={capital(drastic.join("\n"))} />
          </p>
          {remedy}
        </details>
      )}
      {advice && !isRemoval && (
        <details open={!next && !command && !mayAct}>
          <summary>What you can do</summary>
          <p class="advice">
            <Sentence text={capital(advice)} />
          </p>
          {what !== title && (
            <p class="advice quiet">
              <Sentence text={capital(what)} />
            </p>
          )}
        </details>
      )}
    </li>
  );
}

/** Green is for files that survive the loss of a host or device. */
const levelOf = ({ state, is_redundant }: Answer): Level => (state === "safe" && !is_redundant ? "plain" : LEVELS[state]);

function iconOf({ data, error }: Loaded<Answer>): IconName {
  if (error) return "alert";
  if (!data) return "clock";
  if (data.state !== "safe") return "alert";
  return data.is_redundant ? "check" : "info";
}

function headline({ data, error }: Loaded<Answer>): [Level, string, string] {
  if (!error) return data ? [levelOf(data), data.headline, data.detail] : ["plain", "Checking cluster status…", ""];
  const title = error.code === "unreachable" ? "The server is not responding." : "The state of the cluster is not known.";
  const reason = error.code !== "unreachable" && `${capital(error.message)}.`;
  return ["plain", title, joined([reason, data && `What you see is from ${timeOfDay(toMs(data.now))}.`, "The page keeps trying."], " ")];
}

export function TheAnswer({ of }: { of: Loaded<Answer> }) {
  const [showsAll, setShowsAll] = useState(false);
  const [level, title, detail] = headline(of);
  const isCalm = !of.error && of.data?.state === "safe";
  const all = of.data?.problems ?? [];
  // A note says that nothing is wrong, and may stay permanently. So it is shown only on request.
  const first = all.filter((problem) => problem.severity !== "note").slice(0, PROBLEMS_FIRST);
  const rest = all.length - first.length;
  const shown = showsAll ? all : first;
  return (
    <>
      <div class="apart top">
        <div class={joined(["answer", level, isCalm && "calm"], " ")} role="status">
          <span class="seal">
            <Icon name={iconOf(of)} />
          </span>
          <div>
            <h1>{title}</h1>
            <p>
              <Sentence text={detail} />
            </p>
          </div>
        </div>
        {rest > 0 && (
          <button type="button" class="bare" aria-expanded={showsAll} onClick={() => setShowsAll(!showsAll)}>
            {counted(rest, all[first.length]?.severity === "note" ? "note" : "more problem")}
            <Icon name="right" />
          </button>
        )}
      </div>
      {shown.length > 0 && (
        <ul class="problems" aria-label="Problems">
          {shown.map((problem) => (
            <ProblemCard key={problem.id} problem={problem} />
          ))}
        </ul>
      )}
    </>
  );
}

export function OpenCluster() {
  const ending =
    "To require authentication, run `eggsctl user add NAME --role writer` on one of its hosts for each person and program, then `eggsctl close`.";
  return (
    <div class="notice warn">
      <p>
        <b>This cluster is open: it requires no authentication.</b> Anyone who can reach it can read, change and delete every file.{" "}
        <Sentence text={ending} />
      </p>
    </div>
  );
}

const STEPS = [
  ["Store something", "Upload a file below, or copy a directory:", "eggsctl put -r photos /photos"],
  ["Mount it", "Then every program can use its files:", "mkdir eggs && eggsctl mount eggs"],
  ["Delete it, and get it back", "Run this, then drag the slider below to a time before the deletion:", "eggsctl rm -r /photos"],
] as const;

export function FirstSteps() {
  return (
    <Card title="Three first steps" note="The cluster is ready, and nothing is stored in it yet.">
      <ol class="steps">
        {STEPS.map(([title, words, line]) => (
          <li key={title}>
            <h3>{title}</h3>
            <p class="quiet">{words}</p>
            <Command line={line} />
          </li>
        ))}
      </ol>
    </Card>
  );
}
