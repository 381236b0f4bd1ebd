// Thumbnails, the viewer, players and PDFs, in the dashboard and on share pages, and logging in a phone.

import assert from "node:assert/strict";
import { mkdirSync, utimesSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { api, assertAccessible, launch, open, photograph, until, visit } from "./browser.mjs";
import { addUser, run, scratch } from "./cluster.mjs";
import { jpeg, pdf, sound, video, withPreview } from "./samples.mjs";

const MANY = 5000;
const ann = addUser("ann", "writer");
const [browser, faults] = [await launch(), []];
const page = await visit(browser, ann(["dashboard"]), faults);
const button = (name, within = page) => within.getByRole("button", { name, exact: true });
const viewer = (on = page) => on.getByRole("dialog", { name: "Viewer" });
const shows = (name, on = page) => viewer(on).getByRole("heading", { name, exact: true }).waitFor();
const thumbnail = (name) => page.locator(".row", { has: page.getByRole("link", { name, exact: true }) }).locator(".thumbnail img");
const fetched = [];
page.on("request", (request) => request.url().includes("/files/content") && fetched.push(request));
const pathOf = (request) => new URL(request.url()).searchParams.get("path");

/** Returns the strongest primary colour near the top left and the bottom right of an image. */
const colours = (image) =>
  image.evaluate(async (image) => {
    await image.decode();
    const pen = new OffscreenCanvas(4, 4).getContext("2d");
    pen.drawImage(image, 0, 0, 4, 4);
    const strongest = ([red, green, blue]) => (red > Math.max(green, blue) ? "red" : green > blue ? "green" : "blue");
    return [0, 3].map((at) => strongest(pen.getImageData(at, at, 1, 1).data));
  });

async function playsAndSeeks(player) {
  const position = await player.evaluate(async (player) => {
    player.muted = true;
    await player.play();
    player.pause();
    player.currentTime = 2;
    await new Promise((done) => player.addEventListener("seeked", done));
    return player.currentTime;
  });
  assert.equal(position, 2);
}

/** Waits until Chromium's own viewer has loaded a PDF into the page. */
const pdfOpens = (on) => until(() => assert(on.frames().some((frame) => frame.url().startsWith("chrome-extension://"))));

let before;

await run(browser, faults, {
  async "photos are a grid, in the order of their numbers"() {
    await page.locator(".tab").waitFor();
    ann(["mkdir", "/trip"]);
    const padding = Buffer.alloc(200_000);
    const turned = withPreview(await jpeg(page, 1200, 800, "lime"), await jpeg(page, 160, 120, "red", "blue"), 8);
    const files = {
      "photo 1.jpg": await jpeg(page, 900, 600, "red"),
      "photo 2.jpg": Buffer.concat([await jpeg(page, 600, 900, "blue", "lime"), padding]),
      "photo 10.jpg": Buffer.concat([turned, padding]),
      "photo 11.jpg": "damaged",
      "talk.wav": sound(),
      "text.pdf": pdf("1"),
      "walk.webm": video,
    };
    for (const [name, contents] of Object.entries(files)) ann(["put", "-", `/trip/${name}`], contents);
    await open(page, "#/files?path=/trip");
    assert.deepEqual(await page.locator(".grid .name").allInnerTexts(), Object.keys(files));
    assert.deepEqual(await colours(thumbnail("photo 2.jpg")), ["blue", "green"]);
    assert.deepEqual(await colours(thumbnail("photo 10.jpg")), ["blue", "red"], "the preview, turned upright");
    assert.equal(fetched.filter((request) => pathOf(request) === "/trip/photo 10.jpg").length, 1);
    await assertAccessible(page);
    await photograph(page, "grid");
  },

  async "thumbnails are cached until their file has a new version"() {
    before = (await api(page, "/files?path=/trip")).at;
    ann(["put", "-", "/trip/photo 1.jpg"], await jpeg(page, 900, 600, "blue"));
    fetched.length = 0;
    await page.reload();
    assert.deepEqual(await colours(thumbnail("photo 1.jpg")), ["blue", "blue"]);
    await colours(thumbnail("photo 2.jpg"));
    assert(!fetched.map(pathOf).includes("/trip/photo 2.jpg"));
  },

  async "the viewer follows keys and swipes, at a past instant too"() {
    ann(["rm", "/trip/walk.webm"]);
    await open(page, `#/files?path=/trip&at=${before}`);
    await page.getByRole("link", { name: "photo 1.jpg", exact: true }).press("ArrowRight");
    await page.keyboard.press("Enter");
    await shows("photo 2.jpg");
    await assertAccessible(page);
    await photograph(page, "viewer");
    await page.keyboard.press("ArrowLeft");
    await shows("photo 1.jpg");
    assert.deepEqual(await colours(viewer().locator("img")), ["red", "red"]);
    const devtools = await page.context().newCDPSession(page);
    for (const [type, x] of [["touchStart", 500], ["touchMove", 400], ["touchMove", 300], ["touchEnd"]]) {
      await devtools.send("Input.dispatchTouchEvent", { type, touchPoints: x ? [{ x, y: 400 }] : [] });
    }
    await shows("photo 2.jpg");
    for (const name of ["photo 10.jpg", "photo 11.jpg"]) {
      await button("Next").click();
      await shows(name);
    }
    await viewer().getByText("This browser cannot show this file.").waitFor();
  },

  async "sound and video play and seek, and a PDF opens"() {
    await button("Next").click();
    await playsAndSeeks(viewer().locator("audio"));
    await button("Next").click();
    await pdfOpens(page);
    await photograph(page, "pdf");
    await button("Next").click();
    await playsAndSeeks(viewer().locator("video"));
    await page.keyboard.press("Escape");
    await viewer().waitFor({ state: "detached" });
    await button("Show as a list").click();
    await page.getByRole("link", { name: "photo 2.jpg", exact: true }).click();
    await page.getByTitle("Show at full size").click();
    await shows("photo 2.jpg");
    await button("Close", viewer()).click();
  },

  async "a share page has thumbnails and the viewer"() {
    const share = (path) => JSON.parse(ann(["share", path, "--at", before, "--json"])).url;
    const guest = await visit(browser, share("/trip"), faults);
    assert.deepEqual(await colours(guest.getByTitle("photo 1.jpg").locator("img")), ["red", "red"]);
    await assertAccessible(guest);
    await photograph(guest, "share-grid");
    await guest.locator("table").getByRole("link", { name: "text.pdf" }).click();
    await pdfOpens(guest);
    await button("Next", guest).click();
    await playsAndSeeks(viewer(guest).locator("video"));
    await assertAccessible(guest);
    await guest.goBack();
    await viewer(guest).waitFor({ state: "detached" });

    await guest.goto(share("/trip/photo 1.jpg"));
    assert.deepEqual(await colours(guest.locator("img")), ["red", "red"]);
    await photograph(guest, "share-photo");
    assert.equal((await guest.request.get(guest.url())).headers()["content-type"], "image/jpeg", "programs get the file");
    await guest.context().close();
  },

  async "no stored file runs a script with the login, under any name"() {
    const script = "fetch('/api/v1/files/content?path=/escaped',{method:'PUT',headers:{'X-Eggs-Request':'1'},body:'x'});localStorage.ran=1";
    const contents = {
      html: `<!doctype html><script>${script}</script>`,
      svg: `<svg xmlns="http://www.w3.org/2000/svg"><script>${script}</script></svg>`,
      pdf: pdf(script),
    };
    ann(["mkdir", "/traps"]);
    const shared = JSON.parse(ann(["share", "/traps", "--json"])).url.replace(/\/$/, "");
    const tab = await page.context().newPage();
    for (const [kind, text] of Object.entries(contents)) {
      for (const name of ["html", "svg", "pdf", "jpg", "mp4"].map((ending) => `${kind}.${ending}`)) {
        ann(["put", "-", `/traps/${name}`], text);
        const own = new URL(`/api/v1/files/content?path=/traps/${name}&inline=true`, page.url()).href;
        for (const address of [own, `${shared}/${name}?inline`]) {
          const headers = (await tab.goto(address, { waitUntil: "domcontentloaded" })).headers();
          assert.equal(headers["x-content-type-options"], "nosniff");
          const isInert = headers["content-type"] === "application/pdf" || headers["content-security-policy"].endsWith("sandbox");
          assert(isInert && !/html|xml/.test(headers["content-type"]), `${address}: ${headers["content-type"]}`);
        }
      }
    }
    await tab.close();
    await open(page, "#/files?path=/traps&show=/traps/pdf.pdf");
    await pdfOpens(page);
    await button("Close", viewer()).click();
    assert.equal(await page.evaluate(() => localStorage.ran), undefined);
    assert.equal(ann(["ls", "/"]), "traps\ntrip");
  },

  async "a large directory fetches only what is near the screen"() {
    const local = join(scratch, "many");
    const photo = await jpeg(page, 64, 48, "red", "blue");
    mkdirSync(local);
    for (let number = 1; number <= MANY; number++) writeFileSync(join(local, `${number}.jpg`), photo);
    ann(["put", "-r", local, "/many"]);
    fetched.length = 0;
    await open(page, "#/files?path=/many");
    await thumbnail("1.jpg").waitFor();
    await until(async () => {
      await page.locator(".rows").evaluate((rows) => rows.scrollTo(0, rows.scrollHeight));
      await thumbnail(`${MANY}.jpg`).waitFor({ timeout: 1000 });
    });
    assert((await page.locator(".row").count()) < 100);
    assert(fetched.length < 150, `${fetched.length} requests`);
  },

  async "an upload keeps its date, which is shown as a date"() {
    const local = join(scratch, "old.txt");
    const modified = new Date("2019-03-04T12:00:00Z");
    writeFileSync(local, "old");
    utimesSync(local, modified, modified);
    await open(page, "#/files?path=/");
    await page.locator("input[type=file][multiple]").setInputFiles(local);
    await page.locator(".row").getByText("4 Mar 2019").waitFor();
  },

  async "a phone logs in by a QR code, and its session is revoked"() {
    await open(page, "#/access");
    const [response] = await Promise.all([page.waitForResponse(/sessions\/phone/), button("Log in on a phone").click()]);
    await page.getByRole("img", { name: "QR code" }).waitFor();
    await assertAccessible(page);
    await photograph(page, "qr-code");
    await button("Close").click();
    const phone = await visit(browser, (await response.json()).url, []);
    await phone.getByRole("link", { name: "old.txt" }).waitFor();
    await page.reload();
    await page.getByRole("button", { name: /^Revoke the session of / }).waitFor();
    await photograph(page, "sessions");
    await page.getByRole("button", { name: /^Revoke the session of / }).click();
    await button("Revoke").click();
    await phone.getByRole("heading", { name: "Your session has ended" }).waitFor();
  },
});
