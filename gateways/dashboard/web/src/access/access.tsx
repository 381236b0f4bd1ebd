// The tab in which users give access themselves: links, grants in the directories that they administer, their own keys and their browsers.

import { useGet } from "../api/load";
import type { Reply } from "../api/types";
import { AccessKeys, Grants } from "../records/rights";
import { useCan } from "../shell/session";
import { Await } from "../ui/states";
import { Browsers } from "./browsers";
import { ShareLinks } from "./links";

function OwnRights() {
  const can = useCan();
  // The dialogs offer these directories, so their buttons wait for them.
  const cards = ({ grants }: Reply<"/grants">) => {
    const own = grants.filter((grant) => grant.found !== false);
    return (
      <>
        {can.grant && <Grants directories={own.filter((grant) => grant.role === "admin").map((grant) => grant.path)} />}
        {can.keys && <AccessKeys directories={own.map((grant) => grant.path)} />}
      </>
    );
  };
  return <Await of={useGet("/grants")}>{cards}</Await>;
}

/** The cluster's admins have the grants and keys of all in the tab of users. */
export function Access() {
  const can = useCan();
  return (
    <>
      {can.share && <ShareLinks />}
      {!can.administer && (can.grant || can.keys) && <OwnRights />}
      <Browsers />
    </>
  );
}
