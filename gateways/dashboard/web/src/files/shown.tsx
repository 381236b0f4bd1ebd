// The viewer for the files of a directory. The URL's `show` has the path of the file in it.

import { url } from "../api/request";
import type { Entry } from "../api/types";
import { type Media, mediaKind } from "../media/media";
import { Viewer } from "../media/viewer";
import { type Params, replace } from "../route";
import { Icon } from "../ui/icon";
import { visible } from "./paths";

export function mediaOf({ path, name, preview, size, version, at }: Entry): Media | undefined {
  const kind = mediaKind(preview);
  if (!kind || !size || !version) return undefined;
  const query = { path, at: at ?? undefined };
  const [address, download] = [url("/files/content", { ...query, inline: true }), url("/files/content", query)];
  return { id: path, name: visible(name), kind, size, version, address, download };
}

interface Props {
  path: string;
  entries: Entry[];
  hasMore: boolean;
  here: (params: Params) => string;
}

export function Shown({ path, entries, hasMore, here }: Props) {
  const all = entries.filter((entry) => !entry.deleted || entry.path === path).flatMap((entry) => mediaOf(entry) ?? []);
  const index = all.findIndex(({ id }) => id === path);
  if (index < 0) return null;
  const show = (show?: string) => replace(here({ show }));
  return (
    <Viewer all={all} index={index} hasMore={hasMore} onShow={({ id }) => show(id)} onClose={() => show()}>
      <a href={here({ show: undefined, open: path })} aria-label="Versions and sharing" title="Versions and sharing">
        <Icon name="more" />
      </a>
    </Viewer>
  );
}
