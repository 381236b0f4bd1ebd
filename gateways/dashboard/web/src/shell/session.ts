// Who uses the page. It hides what the role may not do; the server is what refuses it.

import { createContext } from "preact";
import { useContext } from "preact/hooks";
import type { Session } from "../api/types";

export const SessionContext = createContext<Session | null>(null);

export const useCan = (): Session["can"] => useContext(SessionContext)?.can ?? { write: false, set_quota: false, administer: false };

/** Whether the user has only grants, and so sees nothing of the cluster itself. */
export const useIsLimited = () => useContext(SessionContext)?.role === "none";
