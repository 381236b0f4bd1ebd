// Line icons on a grid of 20 by 20. They only decorate: the words beside them carry the meaning.

import type { Entry } from "../api/types";

const PAGE = "M5.5 2.5h6l4 4v10a1 1 0 0 1-1 1h-9a1 1 0 0 1-1-1v-13a1 1 0 0 1 1-1zM11.5 2.5v4h4";
const RING = "M10 2.5a7.5 7.5 0 1 0 0 15 7.5 7.5 0 0 0 0-15z";

const PATHS = {
  directory: "M2.5 5a1 1 0 0 1 1-1h4l2 2h7a1 1 0 0 1 1 1v8a1 1 0 0 1-1 1h-13a1 1 0 0 1-1-1z",
  file: PAGE,
  link: `${PAGE}M7.5 14.5l4.5-4.5M9 10h3v3`,
  check: "M4.5 10.5l3.5 3.5 7.5-8",
  alert: "M10 4.5v7M10 15v.1",
  info: "M10 5v.1M10 9v6.5",
  close: "M5 5l10 10M15 5L5 15",
  left: "M12.5 4.5L7 10l5.5 5.5",
  right: "M7.5 4.5L13 10l-5.5 5.5",
  restore: "M3.5 3.5v4h4M3.8 7.3A6.8 6.8 0 1 1 3.6 12",
  download: "M10 3v10M6 9.5l4 4 4-4M4 17h12",
  upload: "M10 13.5v-10M6 7l4-4 4 4M4 17h12",
  compare: "M3 6.5h13M13 3.5l3 3-3 3M17 13.5H4M7 10.5l-3 3 3 3",
  pin: "M10 18s5.5-5.5 5.5-9.7a5.5 5.5 0 0 0-11 0C4.5 12.5 10 18 10 18zM10 8.2v.1",
  clock: `${RING}M10 6v4l2.5 2`,
  copy: "M7.5 7.5h9v9h-9zM4.5 12.5h-1v-9h9v1",
  theme: `${RING}M10 2.5v15M10 6.5h6.5M10 10h7.5M10 13.5h6.5`,
  up: "M10 16V4M5.5 8.5L10 4l4.5 4.5",
  down: "M10 4v12M5.5 11.5L10 16l4.5-4.5",
  more: "M4 10a.6.6 0 1 0 0 .01M10.6 10a.6.6 0 1 0 0 .01M17.2 10a.6.6 0 1 0 0 .01",
  search: "M9 3.5a5.5 5.5 0 1 0 0 11 5.5 5.5 0 0 0 0-11zM13 13l4 4",
  share: "M8.5 11.5l3-3M9 6l1.5-1.5a3.5 3.5 0 0 1 5 5L14 11M11 14l-1.5 1.5a3.5 3.5 0 0 1-5-5L6 9",
  pencil: "M3.5 16.5l1-4 9-9 3 3-9 9zM11.5 5.5l3 3",
  move: "M3 10h10M9.5 6l4 4-4 4M17 4v12",
  bin: "M3.5 5.5h13M8 5.5v-2h4v2M5 5.5l1 11h8l1-11",
  image: "M3 4h14v12H3zM3 13.5l4-4 4 4 2-2 4 4M13 7.5v.1",
  play: `${RING}M8.3 7l4.7 3-4.7 3z`,
  sound: "M8 14.5v-10l8-1.5v10M8 14.5a2 2 0 1 1 0-.01M16 13a2 2 0 1 1 0-.01",
  grid: "M3.5 3.5h5v5h-5zM11.5 3.5h5v5h-5zM3.5 11.5h5v5h-5zM11.5 11.5h5v5h-5z",
  list: "M3.5 5h13M3.5 10h13M3.5 15h13",
  plus: "M10 4v12M4 10h12",
};

export type IconName = keyof typeof PATHS;

export function Icon({ name }: { name: IconName }) {
  return (
    <svg class={`icon icon-${name}`} viewBox="0 0 20 20" aria-hidden="true">
      <path d={PATHS[name]} />
    </svg>
  );
}

export const KindIcon = ({ kind }: { kind: Entry["kind"] }) => (
  <Icon name={kind === "directory" ? "directory" : kind === "symlink" ? "link" : "file"} />
);
