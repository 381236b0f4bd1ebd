// The closed cluster that tests/system/tests/foreign/chromium.rs has started, and `eggsctl` for it.

import { execFileSync } from "node:child_process";
import { randomBytes } from "node:crypto";
import { join } from "node:path";

const [program, folder] = process.argv.slice(2);

export const scratch = folder;
export const data = join(folder, "data");

/** Runs `eggsctl` with a login of its own, or as the user who runs the cluster. Returns what it prints. */
function as(user) {
  const env = user ? { ...process.env, EGGS_LOGIN_FILE: join(folder, `${user}.login`) } : process.env;
  return (words, input = "") => execFileSync(program, words, { env, input, encoding: "utf8", stdio: "pipe" }).trim();
}

export const owner = as();

/** Adds a user and logs it in. Returns its `eggsctl`. */
export function addUser(name, role) {
  as(name)(["login"], owner(["user", "add", name, "--role", role]));
  return as(name);
}

/** Large enough for blocks with parity. */
export const megabyte = () => randomBytes(1_000_000);

/** Runs the steps in their order. `faults` must be empty after each. */
export async function run(browser, faults, steps) {
  try {
    for (const [name, step] of Object.entries(steps)) {
      console.log(`${process.uptime().toFixed(0)} s: ${name}`);
      await step();
      if (faults.length > 0) throw new Error(faults.join("\n"));
    }
  } catch (error) {
    for (const page of browser.contexts().flatMap((context) => context.pages())) {
      console.error(`${page.url()} shows:\n${await page.locator("body").innerText()}\n`);
    }
    throw error;
  } finally {
    await browser.close();
  }
}
