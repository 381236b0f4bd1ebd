// The browsers that are logged in, and the QR code with which a phone logs in.

import { useState } from "preact/hooks";
import { useGet, useLoad } from "../api/load";
import { send } from "../api/request";
import { toMs } from "../api/time";
import type { Reply } from "../api/types";
import { useCan } from "../shell/session";
import { Ask } from "../ui/ask";
import { Dialog } from "../ui/dialog";
import { End } from "../ui/fields";
import { Card, Sentence } from "../ui/parts";
import { Await, Since } from "../ui/states";
import { type Column, Table } from "../ui/table";
import { date, joined, roughly, SECOND } from "../words";

const REFRESH_MS = 10 * SECOND;
/** Browsers also name the ones that they descend from, so the order matters. */
const BROWSERS = { Edg: "Edge", Firefox: "Firefox", Chrome: "Chrome", Safari: "Safari" };
const SYSTEMS = { iPhone: "iPhone", iPad: "iPad", Android: "Android", Windows: "Windows", "Mac OS": "macOS", Linux: "Linux" };
const UNREACHABLE =
  "A phone cannot reach this cluster, because it listens only on this machine. Start it with `--listen 0.0.0.0:5000 --advertise NAME:5000`.";

type Session = Reply<"/sessions">["sessions"][number];

function browserOf({ browser }: Session): string {
  const named = (names: Record<string, string>) => Object.entries(names).find(([mark]) => browser.includes(mark))?.[1];
  return joined([named(BROWSERS), named(SYSTEMS)], " on ") || browser || "unknown";
}

function QrCode({ rows }: { rows: string[] }) {
  const squares = rows.flatMap((row, y) => [...row].map((module, x) => (module === "1" ? `M${x} ${y}h1v1h-1z` : "")));
  return (
    <svg class="qr-code" viewBox={`0 0 ${rows.length} ${rows.length}`} role="img" aria-label="QR code">
      <path d={squares.join("")} />
    </svg>
  );
}

function PhoneDialog({ onClose }: { onClose: () => void }) {
  const link = useLoad("", () => send("post", "/sessions/phone", { body: { address: location.host } }));
  const shown = ({ code, seconds, reachable }: Reply<"/sessions/phone", "post">) => (
    <>
      {!reachable && (
        <div class="notice warn">
          <p>
            <Sentence text={UNREACHABLE} />
          </p>
        </div>
      )}
      <QrCode rows={code} />
      <p>
        Point the phone's camera at this code. It works once, within {roughly(seconds * SECOND)}. Anyone who scans it is logged in as you.
      </p>
    </>
  );
  return (
    <Dialog title="Log in on a phone" onClose={onClose}>
      <Await of={link}>{shown}</Await>
    </Dialog>
  );
}

export function Browsers() {
  const sessions = useGet("/sessions", undefined, REFRESH_MS);
  const [ending, setEnding] = useState<Session>();
  const [showsCode, setShowsCode] = useState(false);
  const revoke = async (session: Session) => {
    await send("delete", "/sessions", { query: { id: session.id } });
    return `Logged out ${browserOf(session)}.`;
  };
  const user: Column<Session>[] = useCan().administer ? [["User", (session) => <b>{session.user}</b>]] : [];
  const end = (session: Session) =>
    session.current ? (
      "this browser"
    ) : (
      <End verb="Revoke" what={`the session of ${browserOf(session)}`} onClick={() => setEnding(session)} />
    );
  const button = (
    <button type="button" onClick={() => setShowsCode(true)}>
      Log in on a phone
    </button>
  );
  return (
    <Card title="Logged-in browsers" note="Each host of the cluster lists the browsers that have logged in to it." tools={button}>
      <Await of={sessions}>
        {({ sessions }) => (
          <Table
            label="Logged-in browsers"
            rows={sessions}
            id={(session) => session.id}
            empty="No browser is logged in."
            columns={[
              ["Browser", browserOf, "wide"],
              ...user,
              ["Logged in", (session) => <Since at={session.began_at} />],
              ["Last used", (session) => <Since at={session.used_at} />],
              ["Expires", (session) => date(toMs(session.expires_at))],
              ["Actions", end, "number"],
            ]}
          />
        )}
      </Await>
      {showsCode && <PhoneDialog onClose={() => setShowsCode(false)} />}
      {ending && (
        <Ask title={`Log out ${browserOf(ending)}`} verb="Revoke" isRisky act={() => revoke(ending)} onClose={() => setEnding(undefined)}>
          <p>That browser has to log in again. If someone else may know the login itself, ask an admin to renew it.</p>
        </Ask>
      )}
    </Card>
  );
}
