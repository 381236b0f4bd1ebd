// The day of a member of a lab, who has one grant and no terminal.

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { mkdirSync, writeFileSync } from "node:fs";
import { dirname, join } from "node:path";
import { api, assertAccessible, launch, open, photograph, until, visit } from "./browser.mjs";
import { data, megabyte, owner, run } from "./cluster.mjs";

const HOME = "/lab/bio";
const HOSTILE = "<b>50% & #1?.txt";

/** Writes files below the test's folder, and returns the path of their directory. A name that ends in a slash is an empty directory. */
function local(name, files) {
  const top = join(data, "..", name);
  for (const [path, contents] of Object.entries(files)) {
    mkdirSync(path.endsWith("/") ? join(top, path) : dirname(join(top, path)), { recursive: true });
    if (!path.endsWith("/")) writeFileSync(join(top, path), contents);
  }
  return top;
}

const lab = local("lab", {
  [`bio/${HOSTILE}`]: "odd",
  "bio/abstract.md": "# Yolk under the microscope\n\nWe looked closely.\n",
  "bio/cells.tiff": megabyte(),
  "bio/draft.txt": "first draft",
  "bio/protocols/staining.md": "Stain for ten minutes.",
  "bio/results/2026/counts.csv": "day,cells\n1,20\n",
  "chem/secret-counts.csv": "of the other team",
});
owner(["put", "-r", lab, "/lab"]);
const [mia, leo] = ["mia", "leo"].map((name) => owner(["user", "add", name, "--role", "none"]));
for (const words of [
  `grant mia ${HOME} admin`,
  "grant leo /lab/chem writer",
  `quota set ${HOME} --bytes 1G`,
  "snapshot create nightly /",
]) {
  owner(words.split(" "));
}

const [browser, faults] = [await launch(), []];
const { origin } = new URL(owner(["dashboard"]));
const page = await visit(browser, origin, faults);
const dialog = page.getByRole("dialog").last();
const button = (name, within = page) => within.getByRole("button", { name, exact: true });
const box = (name) => page.getByRole("checkbox", { name: `Select ${name}`, exact: true });
const row = (name) => page.locator(".row").filter({ has: page.getByText(name, { exact: true }) });
const shows = (...names) => until(async () => assert.deepEqual(await page.locator(".row:not(.deleted) bdi").allInnerTexts(), names));
const said = (text) => page.locator(".said").getByText(text).waitFor();
const cat = (path) => owner(["cat", `${HOME}/${path}`]);

async function fromMenu(menu, item) {
  await button(menu).click();
  await button(item).click();
}
const more = (item) => fromMenu("More for this directory", item);

/** Chromium logs each request that was refused. */
function forgetRefusals() {
  faults.push(...faults.splice(0).filter((fault) => !/status of 40[13]/.test(fault)));
}

/** The user who runs the cluster is an admin here, so the page offers the login in its header. */
async function logIn(on, login) {
  await button("Log in", on.locator("header")).click();
  await on.getByLabel("Your login").fill(`${login} `);
  await on.keyboard.press("Enter");
  await button("Log out", on).waitFor();
  // The admin's page may have polled with the new cookie before it went away. So what counts is a fresh start.
  forgetRefusals();
  await on.goto(origin);
}

/** The files of the zip that `act` downloads, with their contents, as Python reads them. */
async function unzipped(act) {
  const [download] = await Promise.all([page.waitForEvent("download"), act()]);
  const read = `import json, sys, zipfile
zip = zipfile.ZipFile(sys.argv[1])
print(json.dumps({name: zip.read(name).decode() for name in zip.namelist() if not name.endswith("/")}))`;
  return JSON.parse(execFileSync("python3", ["-c", read, await download.path()], { encoding: "utf8" }));
}

await run(browser, faults, {
  async "a pasted login leads to the member's files, with directories first, the count and the quota"() {
    await logIn(page, mia);
    await page.waitForURL(`**/#/files?path=${HOME}`);
    await shows("protocols", "results", HOSTILE, "abstract.md", "cells.tiff", "draft.txt");
    assert.equal(await page.locator(".counts").innerText(), "2 directories and 4 files");
    await row("protocols").locator(".size", { hasText: "22 B" }).waitFor();
    await page.locator(".meter", { hasText: /KiB of 1\.0 GiB/ }).waitFor();
    assert.deepEqual(await page.locator("header nav a").allInnerTexts(), ["Files", "Space", "Access"]);
    assert((await page.locator(".rows").boundingBox()).height > page.viewportSize().height / 2);
    await photograph(page, "files");
  },

  async "the list is sorted"() {
    await button("Sort by size").click();
    await until(async () => {
      const names = await page.locator(".row bdi").allInnerTexts();
      assert.deepEqual(names.slice(2), ["cells.tiff", "abstract.md", "draft.txt", HOSTILE]);
    });
    await button("Sort by name").click();
    await shows("protocols", "results", HOSTILE, "abstract.md", "cells.tiff", "draft.txt");
  },

  async "a directory is uploaded with the button, and another one is dropped"() {
    const scans = local("scans", { "a.txt": "one", "deep/100%.txt": "two" });
    const [chooser] = await Promise.all([page.waitForEvent("filechooser"), fromMenu("Upload", "A directory…")]);
    await chooser.setFiles(scans);
    await said("Uploaded 2 files.");
    assert.equal(cat("scans/deep/100%.txt"), "two");

    const files = [local("notes", { "monday.txt": "rain", "empty/": "" })];
    const { x, y } = await page.locator(".rows").boundingBox();
    const drag = { x: x + 100, y: y + 100, data: { items: [], files, dragOperationsMask: 1 } };
    const devtools = await page.context().newCDPSession(page);
    for (const type of ["dragEnter", "dragOver", "drop"]) await devtools.send("Input.dispatchDragEvent", { type, ...drag });
    await said("Uploaded monday.txt.");
    assert.match(owner(["ls", `${HOME}/notes`]), /empty.*monday\.txt/s);
    await row("notes").waitFor();
  },

  async "the keyboard renames a file, and a taken name is refused"() {
    await row("cells.tiff").getByRole("link").press("ArrowDown");
    await page.keyboard.press("F2");
    await dialog.getByLabel("New name").fill("abstract.md");
    await page.keyboard.press("Enter");
    await dialog.getByText("There is already something named abstract.md").waitFor();
    await dialog.getByLabel("New name").fill("paper.txt");
    await page.keyboard.press("Enter");
    await said("Renamed draft.txt to paper.txt.");
    assert.equal(cat("paper.txt"), "first draft");
    await row("paper.txt").waitFor();
  },

  async "several names are selected, downloaded as a zip, and moved"() {
    await box("scans").click();
    await box("abstract.md").click({ modifiers: ["Shift"] });
    await page.getByText("3 selected").waitFor();
    await row("abstract.md").getByRole("link").press("Space");
    await page.getByText("2 selected").waitFor();
    await assertAccessible(page);
    await photograph(page, "selection");
    const zip = await unzipped(() => button("Download").click());
    assert.deepEqual(zip, { [HOSTILE]: "odd", "scans/a.txt": "one", "scans/deep/100%.txt": "two" });
    await button("Move").click();
    await button("results", dialog).click();
    await button("2026", dialog).waitFor();
    await photograph(page, "move");
    await button("Move here").click();
    await said(`Moved 2 items to ${HOME}/results.`);
    await shows("notes", "protocols", "results", "abstract.md", "cells.tiff", "paper.txt");
    assert.deepEqual([cat(`results/${HOSTILE}`), cat("results/scans/a.txt")], ["odd", "one"]);
  },

  async "a search finds names below, and none of the other team"() {
    await page.getByRole("searchbox").fill("COUNTS");
    await page.keyboard.press("Enter");
    const found = page.getByRole("table", { name: "Found" });
    await found.waitFor();
    assert.deepEqual(await found.getByRole("link").allInnerTexts(), ["counts.csv", `${HOME}/results/2026`]);
    await photograph(page, "search");
    await found.getByRole("link", { name: "counts.csv" }).click();
    await page.locator("pre", { hasText: "day,cells" }).waitFor();
    await photograph(page, "file");
  },

  async "all names are deleted at once, and one comes back from the snapshot of the root"() {
    await open(page, `#/files?path=${HOME}/results`);
    await shows("2026", "scans", HOSTILE);
    await box("all").click();
    await button("Delete").click();
    await button("Delete", dialog).click();
    await said("Deleted 3 items.");
    await shows();
    await more("Snapshots…");
    assert.equal(await button("Remove nightly").count(), 0);
    await dialog.getByRole("link", { name: "nightly" }).click();
    await shows("2026");
    await photograph(page, "past");
    assert.deepEqual(await unzipped(() => more("Download as zip")), { "2026/counts.csv": "day,cells\n1,20\n" });
    await button("Restore 2026").click();
    await said("Restored 2026 with 1 file.");
    assert.match(cat("results/2026/counts.csv"), /^day,cells/);
  },

  async "a snapshot is made and removed, and a policy is set"() {
    await open(page, `#/files?path=${HOME}/protocols`);
    await more("Snapshots…");
    await button("New snapshot").click();
    await dialog.getByLabel("Name").fill("submitted");
    await button("Make snapshot").click();
    await button("Remove submitted").waitFor();
    await photograph(page, "snapshots");
    await button("Remove submitted").click();
    await button("Remove").click();
    await button("Remove submitted").waitFor({ state: "detached" });
    await button("Close").click();
    await more("Policies…");
    await dialog.getByLabel("Keep history for").fill("90d");
    await assertAccessible(page);
    await photograph(page, "policies");
    await button("Save").click();
    await said("Saved the policies of protocols.");
    assert.match(owner(["policy", "get", `${HOME}/protocols`]), /^keep=90d$/m);
  },

  async "a link shows a file without a login, until it is revoked"() {
    await open(page, `#/files?path=${HOME}`);
    await box("paper.txt").click();
    await button("Share").click();
    await button("Make link").click();
    const link = await dialog.locator("code").innerText();
    await photograph(page, "link");
    await button("Close").click();
    const { request } = await browser.newContext({ ignoreHTTPSErrors: true });
    assert.equal(await (await request.get(link)).text(), "first draft");
    await page.getByRole("link", { name: "Access" }).click();
    await button("Revoke the link to paper.txt").waitFor();

    await button("Make a key").click();
    await button("Make key").click();
    await dialog.getByText(/^[0-9a-f]{40}$/).waitFor();
    await dialog.getByText("Each directory in / is a bucket. For example, /a/b.txt is s3://a/b.txt.").waitFor();
    await button("Close").click();
    await page.getByRole("table", { name: "Access keys" }).getByText("/", { exact: true }).waitFor();
    await button("Grant directory access").click();
    await dialog.getByLabel("User").fill("leo");
    await dialog.getByLabel("Directory").fill(`${HOME}/protocols`);
    await button("Grant").click();
    await page.getByRole("row", { name: /leo.*protocols.*reader.*ready/ }).waitFor();
    await assertAccessible(page);
    await photograph(page, "access");

    await button("Revoke the link to paper.txt").click();
    await button("Revoke").click();
    await said("Revoked the link to paper.txt.");
    assert.equal((await request.get(link)).status(), 404);
    assert.deepEqual((await api(page, "/shares")).links, []);
  },

  async "a member with two directories chooses one, and is offered only what its grant allows"() {
    const other = await visit(browser, origin, faults);
    await logIn(other, leo);
    await other.getByRole("link", { name: "/lab/chem" }).waitFor();
    await photograph(other, "directories");
    await other.getByRole("link", { name: `${HOME}/protocols` }).click();
    await other.getByRole("checkbox", { name: "Select staining.md" }).click();
    await button("Share", other).waitFor();
    assert.deepEqual(await other.getByRole("button", { name: /Upload|New directory|Rename|Move|Delete/ }).allInnerTexts(), []);
    await other.getByRole("navigation", { name: "Path" }).getByRole("link", { name: "lab" }).click();
    await other.getByRole("link", { name: "/lab/chem" }).click();
    await button("Upload", other).waitFor();
    assert.deepEqual(faults, []);

    owner(["user", "rm", "leo"]);
    await other.getByRole("heading", { name: "Your session has ended" }).waitFor();
    await photograph(other, "login");
    await other.getByLabel("Your login").fill(leo);
    await button("Log in", other).click();
    await other.getByRole("alert").waitFor();
    await other.context().close();
    forgetRefusals();
  },
});
