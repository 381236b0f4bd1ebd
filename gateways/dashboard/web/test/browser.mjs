// Chromium as the tests drive it. Each page notes what must never happen: errors in the console, and requests to elsewhere.

import assert from "node:assert/strict";
import { existsSync } from "node:fs";
import { delimiter, join } from "node:path";
import { setTimeout as sleep } from "node:timers/promises";
import axe from "axe-core";
import { chromium } from "playwright-core";

/** It only ends a hang. */
const TOO_LONG_MS = 120_000;
const PAUSE_MS = 200;
/** Thumbnails that a new size of the window brings into view get this time before a screenshot. */
const SETTLE_MS = 700;

export function launch() {
  const executablePath = process.env.PATH.split(delimiter)
    .map((folder) => join(folder, "chromium"))
    .find(existsSync);
  assert(executablePath, "no chromium in PATH");
  return chromium.launch({
    executablePath,
    args: ["--disable-gpu", "--disable-quic", "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1"],
  });
}

/** Opens a link in a browser that has no cookie yet. `faults` gets a line for all that must not happen. */
export async function visit(browser, link, faults) {
  // The cluster signs its own certificate.
  const context = await browser.newContext({ ignoreHTTPSErrors: true, viewport: { width: 1280, height: 900 } });
  context.setDefaultTimeout(TOO_LONG_MS);
  const { origin } = new URL(link);
  // Chromium's PDF viewer loads its own parts.
  const isOwn = (url) => url.origin === origin || url.protocol.startsWith("chrome");
  context.on("request", (request) => isOwn(new URL(request.url())) || faults.push(`request to ${request.url()}`));
  const page = await context.newPage();
  page.on("console", (message) => message.type() === "error" && faults.push(`${message.text()} at ${message.location().url}`));
  page.on("pageerror", (error) => faults.push(error.stack));
  page.on("dialog", (dialog) => {
    faults.push(`a script opened a dialog: ${dialog.message()}`);
    dialog.dismiss();
  });
  await page.goto(link);
  return page;
}

/** Runs `check` until it no longer throws, and returns its result. */
export async function until(check) {
  const deadline = Date.now() + TOO_LONG_MS;
  for (;;) {
    try {
      return await check();
    } catch (error) {
      if (Date.now() > deadline) throw error;
      await sleep(PAUSE_MS);
    }
  }
}

/** The answer of the API to this page's session. */
export const api = (page, path) => page.evaluate(async (path) => (await fetch(`/api/v1${path}`)).json(), path);

/** Shows what the fragment names, and waits until it is loaded. */
export async function open(page, fragment) {
  await page.evaluate((fragment) => {
    location.hash = fragment;
    return new Promise((drawn) => requestAnimationFrame(() => requestAnimationFrame(drawn)));
  }, fragment);
  await page.waitForFunction(() => document.querySelector(".tab") && !document.querySelector(".loading, [aria-busy=true]"));
}

/** Fails if axe finds something serious in either theme, or if the page is wider than a phone. */
export async function assertAccessible(page) {
  // The page's policy refuses a script element, but not what the debugger evaluates.
  if (!(await page.evaluate(() => "axe" in window))) await page.evaluate(axe.source);
  for (const [colorScheme, width] of [
    ["dark", 390],
    ["light", 1280],
  ]) {
    await page.emulateMedia({ colorScheme });
    await page.setViewportSize({ width, height: 900 });
    const { violations } = await page.evaluate(() => window.axe.run({ resultTypes: ["violations"], preload: false }));
    const serious = violations.filter(({ impact }) => impact === "serious" || impact === "critical");
    const found = serious.flatMap(({ id, nodes }) => nodes.map((node) => `${id}: ${node.html}: ${node.failureSummary}`));
    assert.deepEqual(found, [], `${page.url()}, ${colorScheme}`);
    const overflow = await page.evaluate(() => document.documentElement.scrollWidth - document.documentElement.clientWidth);
    assert(overflow <= 0, `${page.url()} is ${overflow} px too wide for ${width} px`);
  }
}

/** Saves pictures of the page on a phone and on a desk, in both themes, if `EGGS_TEST_SCREENSHOTS` names a directory for them. */
export async function photograph(page, name) {
  const folder = process.env.EGGS_TEST_SCREENSHOTS;
  if (!folder) return;
  for (const [width, height] of [
    [390, 844],
    [1280, 900],
  ]) {
    await page.setViewportSize({ width, height });
    for (const colorScheme of ["dark", "light"]) {
      await page.emulateMedia({ colorScheme });
      await sleep(SETTLE_MS);
      await page.screenshot({ path: join(folder, `${name}-${width}-${colorScheme}.png`) });
    }
  }
}

/** A size as the page should write it. It is not the page's own function, which is under test. */
export function size(bytes) {
  const power = Math.max(0, Math.floor(Math.log2(bytes) / 10));
  return power === 0 ? `${bytes} B` : `${(bytes / 1024 ** power).toFixed(1)} ${"KMGTP"[power - 1]}iB`;
}

/** The large number with this label. */
export const figure = (page, label) => page.locator(`[data-figure="${label}"] .value`).innerText();
