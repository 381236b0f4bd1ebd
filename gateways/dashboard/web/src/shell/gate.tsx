// Logs in with the token of a link, and asks for a login when the server does not know this browser.

import type { ComponentChildren } from "preact";
import { useEffect, useRef, useState } from "preact/hooks";
import { useLoad } from "../api/load";
import { failure, get, send, sessionEvents } from "../api/request";
import { link, replace } from "../route";
import { Command } from "../ui/parts";
import { Loading, Trouble } from "../ui/states";
import { MINUTE } from "../words";
import { LoginForm } from "./login";
import { Page } from "./page";
import { SessionContext } from "./session";

/** How soon the page notices another role or version. */
const SESSION_MS = MINUTE / 2;

/** Takes the token out of the URL, so that it stays in no history and no bookmark. */
function takeToken(): string | undefined {
  const token = /^#login=(.+)$/.exec(location.hash)?.[1];
  if (token) replace(link("files"));
  return token;
}

function Door({ title, children }: { title: string; children: ComponentChildren }) {
  return (
    <main class="door card">
      <img src="/assets/egg.svg" alt="" width="56" height="56" />
      <h1>{title}</h1>
      {children}
    </main>
  );
}

export function Gate() {
  const [token, setToken] = useState(takeToken);
  const [hasEnded, setEnded] = useState(false);
  const [wasRefused, setRefused] = useState(false);
  const spent = useRef<string>(undefined);
  const load = async () => {
    const isNew = token && spent.current !== token;
    spent.current = token;
    if (isNew) setRefused(false);
    // After a link that was used before, the browser stays what it was.
    const without = (error: unknown) => {
      setRefused(failure(error).code === "login");
      return get("/session");
    };
    const session = await (isNew ? send("post", "/session", { body: { token } }).catch(without) : get("/session"));
    setEnded(false);
    return session;
  };
  const { data: session, error, reload } = useLoad(token ?? "", load, hasEnded ? undefined : SESSION_MS);
  useEffect(() => {
    const end = () => setEnded(true);
    // A link that is pasted into this tab changes only the fragment.
    const follow = () => location.hash.startsWith("#login=") && setToken(takeToken());
    sessionEvents.addEventListener("ended", end);
    addEventListener("hashchange", follow);
    return () => {
      sessionEvents.removeEventListener("ended", end);
      removeEventListener("hashchange", follow);
    };
  }, []);

  // A page on a wall is never closed, so it loads itself after an upgrade. It waits a minute, as hosts of two versions may answer in turn.
  const version = useRef<string>(undefined);
  version.current ??= session?.version;
  if (session && session.version !== version.current && performance.now() > MINUTE) location.reload();

  if (hasEnded && (session || error)) {
    return (
      <Door title={session ? "Your session has ended" : token ? "This link was used or has expired" : "Log in to EggsFS"}>
        <LoginForm />
        <p class="quiet">Or, on a machine where you are logged in, get a link that works once:</p>
        <Command line="eggsctl dashboard" />
        <p class="quiet">On a phone, scan the QR code that a logged-in browser shows under Access.</p>
      </Door>
    );
  }
  if (!session) return <Door title="EggsFS">{error ? <Trouble text={error.message} retry={reload} /> : <Loading />}</Door>;
  return (
    <SessionContext.Provider value={session}>
      <Page key={session.user} session={session} wasLinkRefused={wasRefused} onLogOut={reload} />
    </SessionContext.Provider>
  );
}
