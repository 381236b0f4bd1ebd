// A disk is lost and replaced, as an admin sees it.

import assert from "node:assert/strict";
import { renameSync } from "node:fs";
import { join } from "node:path";
import { api, assertAccessible, figure, launch, open, photograph, size, until, visit } from "./browser.mjs";
import { addUser, data, megabyte, owner, run } from "./cluster.mjs";

const ann = addUser("ann", "admin");
for (const name of ["/a", "/b", "/c"]) ann(["put", "-", name], megabyte());
ann(["mkdir", "/d"]);

const [browser, faults] = [await launch(), []];
const page = await visit(browser, ann(["dashboard"]), faults);
const card = (name) => page.getByRole("region", { name, exact: true });
const dialog = page.getByRole("dialog");
const disks = async () => (await api(page, "/cluster")).block_services;
let lost;

/** Waits until the API's answer has the state, and the page says the same. */
const answered = (state) =>
  until(async () => {
    const answer = await api(page, "/answer");
    assert.match(answer.state, state);
    assert.deepEqual(await page.locator(".answer :is(h1, p)").allInnerTexts(), [answer.headline, answer.detail]);
    return answer;
  });

await run(browser, faults, {
  async "all files are readable, and each disk has a bay"() {
    await open(page, "#/hosts");
    await until(async () => assert.equal((await api(page, "/cluster")).total.blocks, 18));
    assert.equal((await answered(/^safe$/)).headline, "All files are readable, on one device.");
    assert.equal(await page.locator(".bay.good").count(), 7);
    assert.deepEqual(await page.locator(".bay").allInnerTexts(), ["00", "01", "02", "03", "04", "05", "06"]);
    assert.equal(await page.locator(".answer.plain .icon-info").count(), 1, "one device gets no green tick");
    await until(async () => assert.equal(await page.locator('[aria-label="Backup locations"] tbody tr').count(), 3));
  },

  async "a drain says its effect first, and Cancel changes nothing"() {
    await page.locator(".bay").first().press("ArrowRight");
    await page.keyboard.press("Enter");
    await page.getByRole("button", { name: "Drain disk…" }).waitFor();
    assert.equal(await page.getByRole("button", { name: "Replace disk…" }).count(), 0);
    await page.getByRole("button", { name: "Drain disk…" }).click();
    await page.locator(".effects li").first().waitFor();
    await page.getByRole("button", { name: "Cancel" }).click();
    await page.keyboard.press("Escape");
    await dialog.waitFor({ state: "detached" });
    assert(
      await page
        .locator(".bay")
        .nth(1)
        .evaluate((bay) => bay === document.activeElement),
    );
    assert.deepEqual(
      (await disks()).flatMap((disk) => disk.flags),
      [],
    );
  },

  async "a lost disk is on the first screen of a phone"() {
    lost = (await disks()).find((disk) => disk.blocks > 0);
    renameSync(lost.path, join(data, "../pulled"));
    const problem = page.locator(".problem[data-kind=disks_lost]");
    await problem.getByRole("link", { name: lost.path }).waitFor();
    await problem.locator("time").waitFor();
    await page.getByRole("button", { name: `${lost.path}: lost` }).waitFor();
    await answered(/^attention$/);
    await page.setViewportSize({ width: 390, height: 844 });
    assert((await problem.boundingBox()).y < 400);
    assert.equal(await problem.locator("h2").innerText(), `Disk ${lost.host}:${lost.path} is lost`);
    assert.match(await problem.innerText(), /If the disks are intact/);
    assert.doesNotMatch(await problem.innerText(), /disk remove|Replace disk/);
    await assertAccessible(page);
    await photograph(page, "lost-disk");
    await problem.getByText("If the drive is broken or gone").click();
  },

  async "Replace says its effect, and the disk is repaired"() {
    await page.locator(".problem").getByRole("button", { name: "Replace disk…" }).click();
    await until(async () => {
      const { effects } = await api(page, `/actions/effect?action=remove_disk&target=${lost.id}`);
      assert.deepEqual(
        await dialog.locator(".effects li").allInnerTexts(),
        effects.map((effect) => effect.replaceAll("`", "")),
      );
    });
    await dialog.getByRole("heading", { name: `Replace ${lost.host}:${lost.path}` }).waitFor();
    await assertAccessible(page);
    await dialog.getByRole("button", { name: "Replace disk", exact: true }).click();
    await page.getByRole("button", { name: `${lost.path}: removed` }).waitFor();
    assert.equal((await disks()).find((disk) => disk.id === lost.id).emptying, "empty");
  },

  async "a repair that is done is no alarm"() {
    await answered(/^safe$/);
    assert.match(await page.locator(".box").innerText(), /Put a new one in.*6 disks, 1 removed/s);
    await open(page, "#/internals");
    const task = card("Maintenance").getByRole("row", { name: /the disk is empty/ });
    assert.equal(await task.locator(".tag.good").count(), 1);
    assert.equal(await page.locator('[data-figure="Disks ok"] .note').innerText(), "1 removed");
    assert.match(await card("Disks").innerText(), /removed/);
    assert.equal(await page.locator(":is(.tag, .note, .problem, .answer).bad").count(), 0);
    assert.doesNotMatch(await page.locator("main").innerText(), /no redundancy/i);
    assert.match(await card("Shards").innerText(), /The fullest is shard/);
  },

  async "the numbers equal the API's"() {
    await until(async () => {
      const { total, shard_counts } = await api(page, "/cluster");
      const shown = [await figure(page, "Shards served"), await figure(page, "Disks ok"), await figure(page, "Blocks stored")];
      assert.deepEqual(shown, [`${shard_counts.alive} of 256`, `${total.alive} of 7`, `${total.blocks}`]);
    });
    await assertAccessible(page);
    await open(page, "#/space");
    assert.match(await card("Disk capacity").innerText(), /Can store\s+[\d.,]+\s\w+\s+more, with the current 4\+2 layout/);
    // At least the reserve of each disk.
    assert.match(await card("Disk capacity").innerText(), / not available/);
    await open(page, "#/activity");
    await until(async () => {
      const { total } = await api(page, "/activity");
      assert(total.written_bytes > 0);
      assert.equal(await figure(page, "Written"), size(total.written_bytes));
    });
    await assertAccessible(page);
    await open(page, "#/activity?range=month");
  },

  async "the events have the loss, and the audit log has who replaced the disk"() {
    await open(page, "#/events");
    await card("Events")
      .getByRole("row", { name: /is lost/ })
      .first()
      .waitFor();
    await page.getByRole("searchbox").fill("IS LOST");
    await until(async () => {
      const rows = await card("Events").locator("tbody tr").allInnerTexts();
      assert(rows.length > 0 && rows.every((row) => row.includes("is lost")), rows.join("\n"));
    });
    await assertAccessible(page);
    await page.getByRole("link", { name: "Audit log" }).click();
    await card("Audit log")
      .getByRole("row", { name: /ann.*change disk/ })
      .waitFor();
    await assertAccessible(page);
  },

  async "a user is added"() {
    await open(page, "#/users");
    await page.getByRole("button", { name: "Add a user" }).click();
    await dialog.getByLabel("Name").fill("carl");
    await dialog.getByLabel(/^reader/).check();
    await dialog.getByRole("button", { name: "Add", exact: true }).click();
    await page.getByRole("heading", { name: "The login of carl" }).waitFor();
    await page.keyboard.press("Escape");
    await page.getByRole("row", { name: /carl.*reader/ }).waitFor();
    assert.match(owner(["user", "ls"]), /carl +reader/);
    await page.getByRole("button", { name: "Add a group" }).click();
    await dialog.getByLabel("Name").fill("lab");
    await dialog.getByLabel("carl").check();
    await dialog.getByRole("button", { name: "Save" }).click();
    await page.getByRole("row", { name: /lab.*carl/ }).waitFor();
    await assertAccessible(page);
  },

  async "the links of the footer lead somewhere"() {
    const statuses = (links) => Promise.all(links.map(async (link) => (await fetch(link.href)).status));
    assert.deepEqual(await page.locator("footer a").evaluateAll(statuses), [200, 200, 200]);
  },

  async "a server that does not answer is not called safe"() {
    await page.context().setOffline(true);
    await page.getByRole("heading", { name: "The server is not responding." }).waitFor();
    await page.context().setOffline(false);
    await answered(/^safe$/);
    // Chromium logs each request that failed.
    assert.deepEqual(
      faults.splice(0).filter((fault) => !fault.includes("ERR_INTERNET_DISCONNECTED")),
      [],
    );
  },
});
