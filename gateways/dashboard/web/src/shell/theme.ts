// Light or dark. The page follows the system until somebody chooses the other theme.

import { useEffect, useState } from "preact/hooks";

type Theme = "light" | "dark";

const system = matchMedia("(prefers-color-scheme: dark)");
const ofSystem = (): Theme => (system.matches ? "dark" : "light");
const root = document.documentElement.dataset;
const current = (): Theme => (root.theme === "light" || root.theme === "dark" ? root.theme : ofSystem());

try {
  root.theme = localStorage.getItem("theme") ?? "";
} catch {
  // Browsers that refuse storage follow the system.
}

function toggle() {
  const next = current() === "dark" ? "light" : "dark";
  root.theme = next === ofSystem() ? "" : next;
  system.dispatchEvent(new Event("change"));
  try {
    localStorage.setItem("theme", root.theme);
  } catch {
    // The choice then lasts as long as the page.
  }
}

export function useTheme(): [Theme, () => void] {
  const [theme, setTheme] = useState(current);
  useEffect(() => {
    const follow = () => setTheme(current());
    system.addEventListener("change", follow);
    return () => system.removeEventListener("change", follow);
  }, []);
  return [theme, toggle];
}
