// The files and their history, as three people with different roles see them.

import assert from "node:assert/strict";
import { mkdirSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { text } from "node:stream/consumers";
import { setTimeout as sleep } from "node:timers/promises";
import { api, assertAccessible, figure, launch, open, photograph, size, until, visit } from "./browser.mjs";
import { addUser, data, megabyte, owner, run } from "./cluster.mjs";

const HOSTILE = '<img src=x onerror=alert(1)>"&%41 #?.html';
const SCRIPT = "<script>alert(2)</script><img src=//elsewhere.invalid/x>";
/** More than the first page and the second one. */
const MANY = 1300;
/** The slider joins changes that are less than 250 ms apart. */
const apart = () => sleep(400);

const [ann, bob] = [addUser("ann", "admin"), addUser("bob", "writer")];
const [browser, faults] = [await launch(), []];
const link = ann(["dashboard"]);
const page = await visit(browser, link, faults);
const button = (name, within = page) => within.getByRole("button", { name, exact: true });
const row = (name, on = page) => on.locator(".row").filter({ has: on.getByText(name, { exact: true }) });
const names = () => page.locator(".row bdi").allInnerTexts();
const slider = page.getByRole("slider", { name: "Time" });
const dialog = page.getByRole("dialog");

await run(browser, faults, {
  async "the link logs in, and leaves no token in the URL"() {
    await page.getByRole("heading", { name: "Three first steps" }).waitFor();
    const { user, login, closed } = await api(page, "/session");
    assert.deepEqual({ user, login, closed }, { user: "ann", login: "link", closed: true });
    assert.match(page.url(), /^https:.*\/#\/files$/);
    await assertAccessible(page);
  },

  async "a link that was used says so"() {
    const second = await visit(browser, link, []);
    await second.getByText("This link was used already, or has expired. You are here as local user.").waitFor();
    await second.context().close();
  },

  async "a deleted name is grey, and says who deleted it"() {
    ann(["mkdir", "/docs"]);
    ann(["put", "-", "/docs/notes.txt"], "first draft");
    ann(["put", "-", "/docs/large"], megabyte());
    ann(["put", "-", `/docs/${HOSTILE}`], SCRIPT);
    ann(["snapshot", "create", "draft", "/docs"]);
    await apart();
    ann(["put", "-", "/docs/report.txt"], "the only copy");
    ann(["put", "-", "/docs/notes.txt"], "second draft");
    await apart();
    bob(["rm", "/docs/report.txt"]);
    await page.getByRole("link", { name: "docs" }).click();
    await page.locator(".row.deleted", { hasText: /report\.txt.*deleted by bob/ }).waitFor();
    const { entries } = await api(page, "/files?path=/docs&deleted=true");
    assert.deepEqual(await names(), [HOSTILE, "large", "notes.txt", "report.txt"]);
    assert.deepEqual(
      await page.locator(".row .size").allInnerTexts(),
      entries.map((entry) => size(entry.size)),
    );
    await photograph(page, "admin");
  },

  async "the slider goes back to a deleted file, and restores it"() {
    await page.getByLabel("Deleted", { exact: true }).uncheck();
    await row("report.txt").waitFor({ state: "detached" });
    await slider.hover();
    await page.mouse.down();
    // The scale stands still from here on.
    const deletion = await page.locator(".mark.removed").last().boundingBox();
    await page.mouse.move(deletion.x - 12, deletion.y, { steps: 5 });
    // The list follows while the handle is still held.
    await row("report.txt").waitFor();
    await page.mouse.up();
    await page.waitForURL(/at=\d+/);
    await page.reload();
    assert.match(await row("report.txt").innerText(), /deleted later by bob/);
    await button("Restore report.txt").click();
    await page.getByText("Restored report.txt.").waitFor();
    assert.equal(ann(["cat", "/docs/report.txt"]), "the only copy");
    await row("report.txt")
      .filter({ hasText: /deleted later by bob.*restored since/ })
      .waitFor();
  },

  async "the keyboard and the pins move the slider"() {
    await slider.press("Home");
    await page.getByText("This directory was empty.").waitFor();
    await button("Snapshot draft").click();
    await until(async () => assert.deepEqual(await names(), [HOSTILE, "large", "notes.txt"]));
    assert.match(await row("notes.txt").innerText(), /changed later by ann/);
    await slider.press("End");
    await row("report.txt").waitFor();
    assert.doesNotMatch(page.url(), /at=/);
    await slider.press("ArrowLeft");
    await row("report.txt").waitFor({ state: "detached" });
    await button("Now").click();
  },

  async "an old version is shown, downloaded and restored"() {
    await row("notes.txt").getByRole("link").click();
    await page.locator("pre", { hasText: "second draft" }).waitFor();
    await page.locator(".versions a").last().click();
    await page.locator("pre", { hasText: "first draft" }).waitFor();
    await assertAccessible(page);
    const [download] = await Promise.all([page.waitForEvent("download"), page.getByRole("link", { name: "Download" }).click()]);
    assert.deepEqual([download.suggestedFilename(), await text(await download.createReadStream())], ["notes.txt", "first draft"]);
    await button("Restore notes.txt", page.locator(".versions")).click();
    await button("Restore", dialog).click();
    await page.getByText("Restored notes.txt.").waitFor();
    assert.equal(ann(["cat", "/docs/notes.txt"]), "first draft");
  },

  async "a hostile name and hostile contents stay text"() {
    await open(page, "#/files?path=/docs");
    await row(HOSTILE).getByRole("link").click();
    assert.equal(await page.locator("pre").innerText(), SCRIPT);
    assert.equal(await page.locator(".details h3").innerText(), HOSTILE);
    assert.equal(await page.locator("main img, main script").count(), 0);
  },

  async "an upload is stored, and is among the changes since the snapshot"() {
    await page
      .locator("input[type=file][multiple]")
      .setInputFiles({ name: "100%.txt", mimeType: "text/plain", buffer: Buffer.from("sent") });
    await row("100%.txt").waitFor();
    assert.equal(ann(["cat", "/docs/100%.txt"]), "sent");
    await button("Snapshot draft").click();
    await button("Changes").click();
    await page.getByRole("row", { name: /100%\.txt.*added/ }).waitFor();
    await page.getByRole("row", { name: /report\.txt.*added/ }).waitFor();
    await assertAccessible(page);
  },

  async "a deleted directory comes back with its files"() {
    ann(["mkdir", "-p", "/old/inner"]);
    ann(["put", "-", "/old/inner/kept"], "kept");
    bob(["rm", "-r", "/old"]);
    await open(page, "#/files");
    await button("Restore old").press("Enter");
    await page.getByText("Restored old with 1 file.").waitFor();
    assert.equal(ann(["cat", "/old/inner/kept"]), "kept");
    // The button is gone, and the keyboard stays in its row.
    await row("old").locator("a:focus").waitFor();
  },

  async "a file whose directory was moved is not taken for the one that has its path now"() {
    ann(["mkdir", "/run"]);
    ann(["put", "-", "/run/model.txt"], "old model");
    const { at } = await api(page, "/files?path=/run");
    ann(["mv", "/run", "/run-old"]);
    ann(["mkdir", "/run"]);
    ann(["put", "-", "/run/model.txt"], "new model");
    await open(page, `#/files?path=/run&at=${at}&open=/run/model.txt`);
    assert.equal(await page.locator("pre").innerText(), "old model");
    assert.match(await page.locator(".versions").innerText(), /its directory was moved later/);
    assert.equal(await button("Delete").count(), 0);
    const [download] = await Promise.all([page.waitForEvent("download"), page.getByRole("link", { name: "Download" }).click()]);
    assert.equal(await text(await download.createReadStream()), "old model");
    await button("Now").click();
    await button("Delete").waitFor();
    await page.locator("pre", { hasText: "new model" }).waitFor();
    await button("Rename").click();
    await page.getByLabel("New name").fill("final.txt");
    await page.getByLabel("New name").press("Enter");
    await page.locator(".details").waitFor({ state: "detached" });
    await page.getByRole("link", { name: "final.txt" }).waitFor();
  },

  async "a long list loads as it is scrolled, and draws few rows"() {
    const folder = join(data, "../many");
    mkdirSync(folder);
    for (let n = 0; n < MANY; n++) writeFileSync(join(folder, `${n}`.padStart(4, "0")), "");
    ann(["put", "-r", folder, "/many"]);
    await open(page, "#/files?path=/many");
    await until(async () => {
      await page.locator(".rows").evaluate((list) => list.scrollTo(0, list.scrollHeight));
      assert.equal((await names()).at(-1), `${MANY - 1}`);
    });
    assert.equal(await page.locator(".counts").innerText(), "1,300 files");
    assert((await names()).length < 50);
    await page.reload();
    await page.getByRole("checkbox", { name: "Select all" }).click();
    await page.getByText("1,300 selected").waitFor();
    await page.getByRole("searchbox").fill("0777");
    await until(async () => assert.deepEqual(await names(), ["0777"]));
  },

  async "the space equals the API's, and a quota is set"() {
    bob(["rm", "/docs/large"]);
    await open(page, "#/space");
    await page.getByRole("link", { name: /^docs/ }).click();
    await until(async () => {
      const { directory } = await api(page, "/space?path=/docs");
      assert(directory.past_bytes >= 1_000_000);
      const shown = [await figure(page, "Live data"), await figure(page, "History"), await figure(page, "Snapshots")];
      assert.deepEqual(shown, [directory.bytes, directory.past_bytes - directory.snapshot_bytes, directory.snapshot_bytes].map(size));
    });
    await button("Set quota").click();
    await dialog.getByLabel("Size").fill("2");
    await dialog.getByLabel("History").fill("0");
    await dialog.getByLabel(/^Permanently remove/).waitFor();
    await dialog.getByLabel("History").fill("1");
    await dialog.getByLabel("Minimum parity").fill("1");
    await button("Save", dialog).click();
    await until(async () => assert.equal(await figure(page, "Quota"), "2.0 GiB"));
    const { quota, limit_history_bytes, min_parity } = (await api(page, "/space?path=/docs")).directory;
    assert.deepEqual([quota.bytes, limit_history_bytes, min_parity], [2 * 1024 ** 3, 1024 ** 3, 1]);
    await open(page, "#/space");
    await page.getByText(/ live:\s0 % of 2\.0 GiB/).waitFor();
    await assertAccessible(page);
  },

  async "an admin grants a directory and makes a key, and the user starts at that directory"() {
    const tom = addUser("tom", "none");
    await open(page, "#/users");
    await button("Grant directory access").click();
    assert.equal(await dialog.getByLabel("User").inputValue(), "");
    await dialog.getByLabel("User").selectOption("tom");
    await dialog.getByLabel("Directory").fill("/docs");
    await button("Grant", dialog).click();
    const [grants, keys] = ["Grants", "Access keys"].map((name) => page.getByRole("table", { name }));
    await grants.getByText("ready").waitFor();
    const team = ["mkdir /team", "grant tom /team reader"];
    for (const command of [...team, "rmdir /team", ...team, "mkdir /team/plans"]) owner(command.split(" "));
    await button("Revoke /team from tom", grants.getByRole("row").filter({ hasText: "moved or deleted" })).click();
    await button("Revoke", dialog).click();
    await until(async () => {
      const left = (await api(page, "/grants")).grants.map(({ path, found }) => `${path} ${found}`);
      assert.deepEqual(left, ["/docs true", "/team true"]);
    });
    await button("Make a key").click();
    await dialog.getByLabel("User").selectOption("tom");
    await dialog.getByLabel("uid").fill("1007");
    await dialog.getByLabel("gid").fill("1008");
    await button("Make key", dialog).click();
    await dialog.getByText(/^[0-9a-f]{40}$/).waitFor();
    await page.keyboard.press("Escape");
    await keys.getByText(/^EG/).waitFor();
    await keys.getByText("1007:1008").waitFor();
    await assertAccessible(page);

    const own = [];
    const limited = await visit(browser, tom(["dashboard"]), own);
    await limited.getByRole("heading", { name: "Your directories" }).waitFor();
    assert.deepEqual(await limited.getByRole("navigation", { name: "Tabs" }).getByRole("link").allInnerTexts(), [
      "Files",
      "Space",
      "Access",
    ]);
    await assertAccessible(limited);
    await limited.getByRole("link", { name: "/docs" }).click();
    await limited.locator(".row.deleted").first().waitFor();
    await open(limited, "#/space?path=/docs");
    await limited.getByText("Includes all changes").waitFor();
    assert.deepEqual(own, []);
    owner(["mv", "/team", "/crew"]);
    await open(limited, "#/files?path=/crew");
    await limited.locator(".rows").getByText("plans").first().waitFor();
    await button("Revoke /docs from tom").click();
    await button("Revoke", dialog).click();
    // The session goes on with the grant that is left.
    await until(async () => assert.equal((await api(limited, "/grants")).grants.length, 1));
    await limited.reload();
    await limited.locator(".rows").getByText("plans").first().waitFor();
    await limited.context().close();
  },

  async "a reader is offered no change, and learns when the session ends"() {
    const own = [];
    const reader = await visit(browser, addUser("eve", "reader")(["dashboard"]), own);
    for (const tab of ["space", "activity", "hosts", "events", "users", "files?path=/docs"]) {
      await open(reader, `#/${tab}`);
      assert.deepEqual(
        await reader.getByRole("button", { name: /Restore|Upload|New directory|quota|Drain|Add a user/ }).allInnerTexts(),
        [],
        tab,
      );
    }
    await reader.locator(".row.deleted").waitFor();
    assert.equal(await reader.getByRole("link", { name: "Users" }).count(), 0);
    assert.deepEqual(own, []);
    owner(["user", "rm", "eve"]);
    await reader.getByRole("heading", { name: "Your session has ended" }).waitFor();
    await assertAccessible(reader);
  },
});
