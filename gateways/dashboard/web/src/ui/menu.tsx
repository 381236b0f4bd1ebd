// A button that unfolds a few more.

import type { ComponentChildren } from "preact";
import { useEffect, useRef, useState } from "preact/hooks";
import { Icon, type IconName } from "./icon";

export type Item = [icon: IconName, words: string, act: () => void];

const STEPS: Record<string, number> = { ArrowDown: 1, ArrowUp: -1 };

/** Items that are false are left out. */
export function Menu({ label, items, children }: { label: string; items: (Item | false)[]; children: ComponentChildren }) {
  const [isOpen, setOpen] = useState(false);
  const box = useRef<HTMLDivElement>(null);
  const buttons = () => [...(box.current?.querySelectorAll("button") ?? [])];
  // A dialog that an item opens gives the focus back to the element that had it.
  const close = () => {
    buttons()[0]?.focus();
    setOpen(false);
  };
  useEffect(() => {
    if (!isOpen) return;
    const leave = (event: Event) => box.current?.contains(event.target as Node) || setOpen(false);
    const stop = new AbortController();
    for (const kind of ["pointerdown", "focusin"]) addEventListener(kind, leave, { signal: stop.signal });
    return () => stop.abort();
  }, [isOpen]);
  const press = (event: KeyboardEvent) => {
    const step = STEPS[event.key];
    if (event.key === "Escape") close();
    if (!step) return;
    event.preventDefault();
    setOpen(true);
    const all = buttons();
    all.at((all.indexOf(event.currentTarget as HTMLButtonElement) + step) % all.length)?.focus();
  };
  const item = ([icon, words, act]: Item) => {
    const choose = () => {
      close();
      act();
    };
    return (
      <li key={words}>
        <button type="button" onKeyDown={press} onClick={choose}>
          <Icon name={icon} />
          {words}
        </button>
      </li>
    );
  };
  return (
    <div class="menu" ref={box}>
      <button type="button" aria-label={label} aria-expanded={isOpen} onKeyDown={press} onClick={() => setOpen(!isOpen)}>
        {children}
      </button>
      {isOpen && <ul>{items.map((one) => one && item(one))}</ul>}
    </div>
  );
}
