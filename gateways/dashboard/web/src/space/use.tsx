// How full the quota of a directory is.

import { useGet } from "../api/load";
import type { Usage } from "../api/types";
import { pathText } from "../files/paths";
import { Bar, type Level } from "../ui/parts";
import { bytes, counted, SECOND } from "../words";

const REFRESH_MS = 30 * SECOND;
const NEARLY_FULL_PERCENT = 90;

/** The use of the limit that is nearer, in words. Only live data counts. */
export function quotaUse({ quota, bytes: size, entries }: Pick<Usage, "quota" | "bytes" | "entries">) {
  const limits: [number, number | null | undefined, (amount: number) => string][] = [
    [size, quota?.bytes, bytes],
    [entries, quota?.files, (amount) => counted(amount, "file")],
  ];
  const uses = limits.flatMap(([used, limit, words]) => {
    if (limit == null) return [];
    const share = limit ? (100 * used) / limit : 100;
    const level: Level = share >= 100 ? "bad" : share >= NEARLY_FULL_PERCENT ? "warn" : "plain";
    return [{ share, level, used: words(used), limit: words(limit) }];
  });
  return uses.sort((a, b) => b.share - a.share)[0];
}

/** The fullest of the quotas that hold in a directory, if there is one. */
export function QuotaMeter({ path }: { path: string }) {
  const quotas = useGet("/quota", { path }, REFRESH_MS).data?.quotas ?? [];
  const uses = quotas.flatMap((quota) => {
    const use = quotaUse(quota);
    return use ? [{ ...use, path: quota.path }] : [];
  });
  const [fullest] = uses.sort((a, b) => b.share - a.share);
  if (!fullest) return null;
  const { share, level, used, limit } = fullest;
  return (
    <span class={`meter ${level}`} title={`The quota of ${pathText(fullest.path)}`}>
      <Bar parts={[[`used ${level}`, share]]} whole={100} label={`The quota of ${pathText(fullest.path)} is ${Math.floor(share)} % full`} />
      {used} of {limit}
    </span>
  );
}
