// A table that shows its first rows, and more on request. On a narrow page each row is drawn as a small card.

import type { ComponentChildren } from "preact";
import { useState } from "preact/hooks";
import { count } from "../words";
import { Empty } from "./parts";

export type Column<T> = [title: string, cell: (row: T) => ComponentChildren, style?: "number" | "wide" | "short"];

interface Props<T> {
  label: string;
  rows: readonly T[];
  columns: Column<T>[];
  id: (row: T, index: number) => string | number;
  empty: string;
  first?: number;
  /** The cells speak for themselves, so the cards of a narrow page need no titles. */
  isPlain?: boolean;
}

const MORE_ROWS = 100;

export function Table<T>({ label, rows, columns, id, empty, first = 10, isPlain }: Props<T>) {
  const [shown, setShown] = useState(first);
  if (rows.length === 0) return <Empty>{empty}</Empty>;
  const rest = rows.length - shown;
  return (
    <>
      <table aria-label={label}>
        <thead>
          <tr>
            {columns.map(([title, , style]) => (
              <th key={title} class={style}>
                {title}
              </th>
            ))}
          </tr>
        </thead>
        <tbody>
          {rows.slice(0, shown).map((row, index) => (
            <tr key={id(row, index)}>
              {columns.map(([title, cell, style]) => (
                <td key={title} class={style} data-label={isPlain ? undefined : title}>
                  {cell(row) || null}
                </td>
              ))}
            </tr>
          ))}
        </tbody>
      </table>
      {rest > 0 && (
        <button type="button" class="more" onClick={() => setShown(shown + MORE_ROWS)}>
          {rest > MORE_ROWS ? `Show ${MORE_ROWS} of ${count(rest)} more` : `Show ${rest} more`}
        </button>
      )}
    </>
  );
}
