// The geometry of a directory's list or grid, from which the listing knows the entries that are in view.

import type { RefObject } from "preact";
import { useLayoutEffect, useState } from "preact/hooks";
import type { Entry } from "../api/types";

export const VIEWS = ["list", "grid"] as const;
export type View = (typeof VIEWS)[number];

export interface Layout {
  columns: number;
  rowHeight: number;
  /** How many rows are drawn, and how many of those are above the first one in view. */
  rowsDrawn: number;
  rowsAbove: number;
}

/** The height is as in listing.css. The rows are enough for the highest list, and for the keyboard to find a next row. */
const LIST: Layout = { columns: 1, rowHeight: 44, rowsDrawn: 44, rowsAbove: 10 };
const TILE_WIDTH_MIN = 150;
const COLUMNS_MIN = 3;
/** A tile is a square picture with its name below it. */
const NAME_HEIGHT = 26;
const PHOTOS_MIN = 3;

/** A directory is shown as a grid if most of its files are photos or videos. */
export function suitedView(entries: Entry[]): View {
  const files = entries.filter(({ kind }) => kind !== "directory");
  const photos = files.filter(({ preview }) => preview === "image" || preview === "video").length;
  return photos >= PHOTOS_MIN && 2 * photos > files.length ? "grid" : "list";
}

export function useLayout(view: View, scroller: RefObject<HTMLElement | null>, isShown: boolean): Layout {
  const [{ width, height }, setSize] = useState({ width: 0, height: 0 });
  useLayoutEffect(() => {
    const element = scroller.current;
    if (!element) return;
    const measure = () => setSize({ width: element.offsetWidth, height: element.offsetHeight });
    const observer = new ResizeObserver(measure);
    observer.observe(element);
    measure();
    return () => observer.disconnect();
  }, [isShown]);
  if (view === "list") return LIST;
  const columns = Math.max(COLUMNS_MIN, Math.floor(width / TILE_WIDTH_MIN));
  const rowHeight = Math.round(width / columns) + NAME_HEIGHT;
  return { columns, rowHeight, rowsDrawn: Math.ceil(height / rowHeight) + 3, rowsAbove: 1 };
}
