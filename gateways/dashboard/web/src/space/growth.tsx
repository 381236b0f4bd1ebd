// How the used space has grown in a month, and when the disks will be full.

import { useGet } from "../api/load";
import type { Reply } from "../api/types";
import { Chart } from "../ui/chart";
import { Card } from "../ui/parts";
import { Await } from "../ui/states";
import { bytes, counted, MINUTE } from "../words";

function outlook({ outlook, full_in_days, bytes_per_day, based_on_days }: Reply<"/growth">["forecast"]): [string, string] {
  if (outlook === "too_early") return ["Growth", "A forecast needs a day of history."];
  const days = counted(Math.max(1, Math.round(based_on_days ?? 0)), "day");
  if (full_in_days === null) return ["Not filling up", `The used space has no clear trend over ${days}.`];
  const title = full_in_days < 1 ? "Full within a day" : `Full in ${counted(Math.round(full_in_days), "day")}`;
  return [title, `If it goes on growing by ${bytes(bytes_per_day ?? 0)} a day, as over the last ${days}.`];
}

export function Growth() {
  const growth = useGet("/growth", undefined, MINUTE);
  const [title, note] = growth.data ? outlook(growth.data.forecast) : ["Growth", ""];
  return (
    <Card title={title} note={note}>
      <Await of={growth}>
        {(growth) => <Chart time={growth} lines={[["Disk space used", "living", growth.series.used_bytes]]} words={bytes} isBinary />}
      </Await>
    </Card>
  );
}
