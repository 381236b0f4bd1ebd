// Keeps the keyboard's place when a button goes away by its own action.

import { useLayoutEffect, useRef } from "preact/hooks";

/** A ref for such a button. If it has the focus when it is removed, the first link of its row or section gets it. */
export function useFocusHeir() {
  const button = useRef<HTMLButtonElement>(null);
  useLayoutEffect(() => {
    const element = button.current;
    return () => {
      if (element && element === document.activeElement) element.closest("li, tr, section")?.querySelector("a")?.focus();
    };
  }, []);
  return button;
}
