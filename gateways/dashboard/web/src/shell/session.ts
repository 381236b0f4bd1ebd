// Who uses the page. It hides what the role may not do; the server is what refuses it.

import { createContext } from "preact";
import { useContext } from "preact/hooks";
import type { Session } from "../api/types";

export const SessionContext = createContext<Session | null>(null);

const NOTHING: Session["can"] = { write: false, set_quota: false, administer: false, grant: false, keys: false, share: false };

export const useSession = () => useContext(SessionContext);

/** Inside the tab of files, these are the abilities in the open directory. */
export const useCan = () => useSession()?.can ?? NOTHING;

/** Whether the user has only grants, and so sees nothing of the cluster itself. */
export const useIsLimited = () => useSession()?.role === "none";
