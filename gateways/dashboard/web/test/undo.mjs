// Undoing, the trash and restoring a directory, with the keyboard and at the width of a phone.

import assert from "node:assert/strict";
import { api, assertAccessible, launch, open, photograph, until, visit } from "./browser.mjs";
import { addUser, owner, run } from "./cluster.mjs";

const PHONE = { width: 390, height: 844 };

const ann = addUser("ann", "admin");
const [browser, faults] = [await launch(), []];
const page = await visit(browser, ann(["dashboard"]), faults);
const button = (name, within = page) => within.getByRole("button", { name, exact: true });
const dialog = page.getByRole("dialog");
const tree = (path) => ann(["find", path, "--type", "f"]).split("\n").filter(Boolean).sort();
const trashed = (on = page) => on.getByRole("table", { name: "Trash" }).locator(".found bdi").allInnerTexts();
const FILES = ["/work/a", "/work/b", "/work/c", "/work/sub/deep"];

await run(browser, faults, {
  async "one key undoes the deletion of a selection"() {
    ann(["mkdir", "-p", "/work/sub", "/other"]);
    for (const path of FILES) ann(["put", "-", path], `text of ${path}`);
    await page.locator(".tab").waitFor();
    await page.setViewportSize(PHONE);
    await open(page, "#/files?path=/work");
    await page.getByRole("checkbox", { name: "Select all" }).press("Space");
    await button("Delete").press("Enter");
    await button("Delete", dialog).press("Enter");
    await page.getByText("Deleted 4 items.").waitFor();
    assert.deepEqual(tree("/work"), []);
    await page.keyboard.press("Control+z");
    await page.getByText("Restored 4 items.").waitFor();
    assert.deepEqual(tree("/work"), FILES);
  },

  async "a move is undone with its button"() {
    await page.locator(".row:not(.deleted)").getByRole("link", { name: "a", exact: true }).press("F2");
    await dialog.getByLabel("New name").fill("renamed");
    await page.keyboard.press("Enter");
    await page.getByText("Renamed a to renamed.").waitFor();
    await button("Undo").focus();
    await assertAccessible(page);
    await photograph(page, "undo");
    await button("Undo").press("Enter");
    await page.getByText("Moved a back.").waitFor();
    assert.deepEqual(tree("/work"), FILES);
  },

  async "a selection of deleted rows is restored"() {
    ann(["rm", "/work/a", "/work/b"]);
    await page.setViewportSize(PHONE);
    for (const name of ["a", "b"]) await page.locator(".row.deleted").getByRole("link", { name, exact: true }).press("Space");
    assert.equal(await button("Delete").count(), 0);
    await button("Restore").press("Enter");
    await page.getByText("Restored 2 items.").waitFor();
    assert.deepEqual(tree("/work"), FILES);
  },

  async "the search and the trash find names inside a deleted directory"() {
    ann(["put", "-", "/other/secret"], "secret");
    ann(["rm", "/other/secret"]);
    ann(["rm", "/work/c"]);
    ann(["rm", "-r", "/work/sub"]);
    await open(page, "#/files?find=dee");
    await page.getByText("1 deleted item").waitFor();
    await page.getByRole("row", { name: /deep.*\/work\/sub.*ago|deep.*\/work\/sub.*just now/ }).waitFor();
    await assertAccessible(page);
    await photograph(page, "deleted-search");
    await button("More for this directory").press("Enter");
    await button("Trash", page.getByRole("list")).press("Enter");
    await until(async () => assert.deepEqual(await trashed(), ["sub", "deep", "c", "secret"]));
    await assertAccessible(page);
    await photograph(page, "trash");
  },

  async "a user with a grant sees only that part of the trash"() {
    const tom = addUser("tom", "none");
    owner(["mkdir", "/team"]);
    owner(["grant", "tom", "/team", "writer"]);
    await until(() => tom(["put", "-", "/team/own"], "own"));
    tom(["rm", "/team/own"]);
    const limited = await visit(browser, tom(["dashboard"]), []);
    await limited.locator(".tab").first().waitFor();
    const paths = async (route) => (await api(limited, route)).entries.map(({ path }) => path);
    assert.deepEqual(await paths("/files/trash?path=/"), ["/team/own"]);
    assert.deepEqual(await paths("/files/search?path=/&deleted=true&text=*"), ["/team/own"]);
    assert.equal(tom(["find", "--deleted", "/"]), "/team/own");
    assert.equal(tom(["ls", "-R", "--deleted", "/"]), "/team:\nown");
    await limited.context().close();
  },

  async "everything in the trash is restored together"() {
    await page.setViewportSize(PHONE);
    await open(page, "#/files?path=/work&trash=yes");
    await page.getByLabel("Select all").press("Space");
    await button("Restore").press("Enter");
    await page.getByText("Restored 3 items.").waitFor();
    await page.getByText("Nothing that was deleted here is still kept.").waitFor();
    assert.deepEqual(tree("/work"), FILES);
    // One of the files has already come back with its directory.
    assert.match(faults.pop(), /status of 409/);
  },

  async "a directory is restored to an instant after a preview, and that is undone"() {
    const { at } = await api(page, "/files?path=/work");
    ann(["put", "-", "/work/a"], "a newer text");
    ann(["put", "-", "/work/new"], "new");
    ann(["rm", "-r", "/work/sub"]);
    const newer = tree("/work");
    await open(page, `#/files?path=/work&at=${at}`);
    await button("Restore all of this directory").press("Enter");
    for (const name of [/^a is replaced/, /^new is deleted/, /^sub\/deep comes back/]) await dialog.getByRole("row", { name }).waitFor();
    assert.deepEqual(tree("/work"), newer);
    await assertAccessible(page);
    await photograph(page, "rollback");
    await button("Restore", dialog).press("Enter");
    await page.getByText(/^Restored work to /).waitFor();
    assert.deepEqual([tree("/work"), ann(["cat", "/work/a"])], [FILES, "text of /work/a"]);
    await button("Undo").click();
    await page.getByText("Undid the restore of work.").waitFor();
    assert.deepEqual([tree("/work"), ann(["cat", "/work/a"])], [newer, "a newer text"]);
  },

  async "restoring an emptied directory can be undone too"() {
    ann(["put", "-", "/other/only"], "only");
    const { at } = await api(page, "/files?path=/other");
    ann(["rm", "/other/only"]);
    await open(page, `#/files?path=/other&at=${at}`);
    await button("Restore all of this directory").click();
    await button("Restore", dialog).click();
    await page.getByText(/^Restored other to /).waitFor();
    assert.deepEqual(tree("/other"), ["/other/only"]);
    await button("Undo").click();
    await page.getByText("Undid the restore of other.").waitFor();
    assert.deepEqual(tree("/other"), []);
    const request = { method: "POST", headers: { "X-Eggs-Request": "1", "Content-Type": "application/json" } };
    await page.evaluate((request) => fetch("/api/v1/files/rollback", request), {
      ...request,
      body: JSON.stringify({ path: "/other/", at }),
    });
    assert.deepEqual(tree("/other"), ["/other/only"]);
  },

  async "undoing a restore also deletes the directories that came back with it"() {
    ann(["rm", "-r", "/other"]);
    await open(page, "#/files?path=/&trash=yes");
    await button("Restore only").first().click();
    await page.getByText(/^Restored only/).waitFor();
    await button("Undo").click();
    await page.getByText("Undid the restore of other.").waitFor();
    assert.equal(ann(["ls", "/"]), "team\nwork");
  },
});
