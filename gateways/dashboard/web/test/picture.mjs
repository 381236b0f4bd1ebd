// Takes README's picture. It is not a test: run it by hand against a new, closed cluster that EGGS_SHUCKLE names. It takes a few minutes.
//
//   node test/picture.mjs EGGSCTL EMPTY_DIRECTORY ../../../docs/dashboard.png

import { randomBytes } from "node:crypto";
import { setTimeout as sleep } from "node:timers/promises";
import { launch, open } from "./browser.mjs";
import { addUser } from "./cluster.mjs";

const RUN = "/runs/vision-7";
/** Sets the changes apart on the slider. */
const PAUSE_MS = 6000;

const browser = await launch();
const [ann, bob] = [addUser("ann", "admin"), addUser("bob", "writer")];

/** A made-up chart of a loss that falls. */
async function chart(steps) {
  const line = (floor, colour) => {
    const point = (_, n) => `${20 + n * 4},${200 - 175 * (floor + (1 - floor) * Math.exp((-n * steps) / 200_000)) + 5 * Math.sin(n * n)}`;
    return `<polyline fill="none" stroke="${colour}" stroke-width="2" points="${Array.from({ length: 90 }, point).join(" ")}"/>`;
  };
  const grid = [25, 85, 145, 205].map((y) => `<path d="M20 ${y}h360" stroke="#e5e1d8"/>`).join("");
  const label = `<text x="20" y="226" font-family="sans-serif" font-size="12" fill="#6b665c">loss, ${steps} steps</text>`;
  const page = await browser.newPage({ viewport: { width: 400, height: 236 }, deviceScaleFactor: 2 });
  await page.setContent(
    `<body style="margin:0"><svg width="400" height="232">${grid}${line(0.1, "#2a86a6")}${line(0.25, "#d4622a")}${label}`,
  );
  const picture = await page.screenshot();
  await page.close();
  return picture;
}

const put = (user, name, contents) => user(["put", "-", `${RUN}/${name}`], contents);
const changes = [
  () => ann(["mkdir", "-p", `${RUN}/checkpoints`]),
  () => put(ann, "config.yaml", "rate: 0.001\nbatch: 256\n"),
  () => put(ann, "checkpoints/4000.pt", randomBytes(3_000_000)),
  async () => put(ann, "loss.png", await chart(4000)),
  () => ann(["snapshot", "create", "baseline", "/runs"]),
  () => put(bob, "scratch.tmp", randomBytes(1800)),
  () => put(ann, "train.log", randomBytes(348_000)),
  () => put(ann, "model.safetensors", randomBytes(12_000_000)),
  () => put(bob, "results.csv", randomBytes(39_000)),
  () => bob(["rm", `${RUN}/scratch.tmp`]),
  async () => put(ann, "loss.png", await chart(12_000)),
  () => ann(["snapshot", "create", "paper-draft", "/runs"]),
  () => bob(["rm", `${RUN}/results.csv`]),
  async () => put(ann, "loss.png", await chart(20_000)),
  () => put(ann, "config.yaml", "rate: 0.0003\nbatch: 256\n"),
];
for (const change of changes) {
  await change();
  await sleep(PAUSE_MS);
}

const context = await browser.newContext({ ignoreHTTPSErrors: true, viewport: { width: 1280, height: 790 }, deviceScaleFactor: 1.5 });
const page = await context.newPage();
page.setDefaultTimeout(120_000);
await page.goto(ann(["dashboard"]));
await open(page, `#/files?path=${RUN}`);
await page.getByRole("button", { name: /paper-draft/ }).click();
await page.getByLabel("Deleted").check();
await page.getByRole("link", { name: "loss.png" }).click();
await page.getByText("3 versions").waitFor();
await page.mouse.move(0, 0);
await sleep(PAUSE_MS);
await page.screenshot({ path: process.argv[4] });
await browser.close();
