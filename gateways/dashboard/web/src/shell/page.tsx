// The frame of all tabs: the header, the answer on top, and the footer.

import type { ComponentChildren } from "preact";
import { useEffect, useErrorBoundary, useRef, useState } from "preact/hooks";
import { Access } from "../access/access";
import { Activity } from "../activity/activity";
import { useGet, useLoad } from "../api/load";
import { failure, get, send } from "../api/request";
import { learnTime } from "../api/time";
import type { Cluster, Session } from "../api/types";
import { Files } from "../files/files";
import { Granted } from "../files/granted";
import { BackupsCard } from "../hosts/backups";
import { Hosts } from "../hosts/hosts";
import { Internals } from "../internals/internals";
import { forgetThumbnails } from "../media/cache";
import { Events } from "../records/events";
import { Users } from "../records/users";
import { link, type Params, useRoute } from "../route";
import { Space } from "../space/space";
import { Dialog } from "../ui/dialog";
import { Icon } from "../ui/icon";
import { Await, Said, say, Trouble } from "../ui/states";
import { capital, joined, SECOND } from "../words";
import { FirstSteps, OpenCluster, TheAnswer } from "./answer";
import { LoginForm } from "./login";
import { useTheme } from "./theme";
import "./shell.css";

const REFRESH_MS = 2 * SECOND;
/** An answer that takes longer is no longer about the present. */
const ANSWER_TIMEOUT_MS = 8 * SECOND;

function WithCluster({ children }: { children: (cluster: Cluster) => ComponentChildren }) {
  return <Await of={useGet("/cluster", undefined, REFRESH_MS)}>{children}</Await>;
}

const TABS: Record<string, (params: Params) => ComponentChildren> = {
  files: (params) => <Files key={params.path} params={params} />,
  space: (params) => <Space params={params} />,
  access: () => <Access />,
  activity: (params) => <Activity params={params} />,
  hosts: (params) => <WithCluster>{(cluster) => <Hosts cluster={cluster} params={params} />}</WithCluster>,
  events: (params) => <Events params={params} />,
  users: () => <Users />,
  internals: () => <WithCluster>{(cluster) => <Internals cluster={cluster} />}</WithCluster>,
};

/** These tabs need only the map of the cluster, which is shown under any name of the host. */
const MAP_TABS = ["hosts", "internals"];

/** These tabs show one directory. */
const DIRECTORY_TABS = ["files", "space"];
const neverAnswered = () => new Promise<never>(() => {});

function tabsOf({ role, user, can }: Session): string[] {
  const isShown = (name: string) => {
    if (name === "access") return user !== null;
    return name === "users" ? can.administer : role !== "none" || DIRECTORY_TABS.includes(name);
  };
  return Object.keys(TABS).filter(isShown);
}

/** A fault in one tab leaves the answer and the other tabs working. */
function Tab({ children }: { children: ComponentChildren }) {
  const [error, reset] = useErrorBoundary((error) => console.error(error));
  return error ? <Trouble text={`This tab cannot be shown: ${error}`} retry={reset} /> : children;
}

function Who({ session, onLogOut }: { session: Session; onLogOut: () => void }) {
  const [theme, toggle] = useTheme();
  // The link to https continues a login that has begun over http.
  const [isLoggingIn, setLoggingIn] = useState(location.search === "?login" && session.login === "local");
  const logOut = () =>
    send("delete", "/session")
      .then(forgetThumbnails)
      .then(onLogOut, (error) => say(`Not logged out: ${failure(error).message}`));
  return (
    <div class="who">
      {session.user && (
        <span class="user">
          <b>{session.user}</b> {session.role !== "none" && <span class="quiet">{session.role}</span>}
        </span>
      )}
      {session.login === "link" && (
        <button type="button" class="bare" onClick={logOut}>
          Log out
        </button>
      )}
      {session.login === "local" && session.closed && (
        <button type="button" class="bare" onClick={() => setLoggingIn(true)}>
          Log in
        </button>
      )}
      {isLoggingIn && (
        <Dialog title="Log in" onClose={() => setLoggingIn(false)}>
          <LoginForm />
        </Dialog>
      )}
      <button type="button" class="bare" aria-label={theme === "dark" ? "Use the light theme" : "Use the dark theme"} onClick={toggle}>
        <Icon name="theme" />
      </button>
    </div>
  );
}

export function Page({ session, wasLinkRefused, onLogOut }: { session: Session; wasLinkRefused: boolean; onLogOut: () => void }) {
  const route = useRoute();
  const isLimited = session.role === "none";
  const tabs = tabsOf(session);
  const tab = tabs.includes(route.tab) ? route.tab : "files";
  const whyNot = !MAP_TABS.includes(tab) && session.why_no_files;
  const ask = async () => {
    const answer = await get("/answer", undefined, ANSWER_TIMEOUT_MS);
    learnTime(answer.now);
    return answer;
  };
  const answer = useLoad("", isLimited ? neverAnswered : ask, REFRESH_MS);
  const shown = TABS[tab]?.(route.params);
  const allowed =
    isLimited && DIRECTORY_TABS.includes(tab) ? (
      <Granted tab={tab} path={route.params.path}>
        {shown}
      </Granted>
    ) : (
      shown
    );
  const alarm = answer.error ? "No connection" : answer.data?.state !== "safe" && answer.data?.headline;
  useEffect(() => {
    document.title = joined([alarm, capital(tab), "EggsFS"], " · ");
  }, [alarm, tab]);

  // The link that was followed is often gone afterwards. The keyboard then goes on in the tab, not at the top of the page.
  const content = useRef<HTMLDivElement>(null);
  const wasUsed = useRef(false);
  useEffect(() => {
    if (wasUsed.current && document.activeElement === document.body) content.current?.focus({ preventScroll: true });
    wasUsed.current = true;
  }, [route.params.path, route.params.open]);

  return (
    <>
      <header>
        <button type="button" class="skip" onClick={() => content.current?.focus()}>
          Skip to {tab}
        </button>
        <a class="brand" href={link("files")}>
          <img src="/assets/egg.svg" alt="" width="28" height="28" />
          EggsFS
        </a>
        <nav aria-label="Tabs">
          {tabs.map((name) => (
            <a key={name} href={link(name)} aria-current={name === tab && "page"}>
              {capital(name)}
            </a>
          ))}
        </nav>
        <Who session={session} onLogOut={onLogOut} />
      </header>
      <main data-tab={tab}>
        {!isLimited && <TheAnswer of={answer} />}
        {wasLinkRefused && (
          <p class="notice warn" role="alert">
            This link was used already, or has expired. You are here {session.user ? `as ${session.user}` : "without a login"}.
          </p>
        )}
        {!session.closed && <OpenCluster />}
        <div class="tab" ref={content} tabIndex={-1}>
          {tab === "files" && !whyNot && answer.data?.is_empty && <FirstSteps />}
          <Tab key={tab}>{whyNot ? <Trouble text={`${whyNot}.`} /> : allowed}</Tab>
          {tab === "hosts" && answer.data?.backups && <BackupsCard backups={answer.data.backups} />}
        </div>
      </main>
      <footer>
        <span>
          EggsFS {session.version} · cluster <code>{session.cluster_id}</code>
        </span>
        <nav aria-label="API and metrics">
          <a href="/api/v1/openapi.yaml">API</a>
          {!isLimited && <a href="/api/v1/status">Status as JSON</a>}
          {!isLimited && <a href="/metrics">Metrics</a>}
        </nav>
        <Said />
      </footer>
    </>
  );
}
