// Bundles the page into dist/, or into the directory that is given. With --check it fails if dist/ differs from a fresh build.

import { mkdir, readFile, writeFile } from "node:fs/promises";
import { basename, join, resolve } from "node:path";
import { build } from "esbuild";

const here = import.meta.dirname;
const read = (...path) => readFile(join(here, ...path), "utf8");

/** The licences of the bundled libraries ask that their text goes with each copy. */
async function notices() {
  const { dependencies } = JSON.parse(await read("package.json"));
  const notice = async ([name, version]) => `/*! ${name} ${version}\n\n${(await read("node_modules", name, "LICENSE")).trim()}\n*/`;
  return (await Promise.all(Object.entries(dependencies).map(notice))).join("\n");
}

const { outputFiles } = await build({
  absWorkingDir: here,
  entryPoints: { app: "src/main.tsx", shared: "src/shared/main.tsx" },
  outdir: "dist",
  bundle: true,
  minify: true,
  format: "esm",
  target: ["chrome123", "firefox128", "safari18"],
  banner: { js: await notices(), css: "/*! Contains the styles of uPlot. Its licence is at the top of app.js. */" },
  write: false,
});
const files = outputFiles.map((file) => [basename(file.path), file.text]);
for (const name of ["index.html", "egg.svg"]) files.push([name, await read("src", name)]);

const [argument] = process.argv.slice(2);
const isCheck = argument === "--check";
const directory = argument && !isCheck ? resolve(argument) : join(here, "dist");
await mkdir(directory, { recursive: true });
for (const [name, text] of files) {
  const path = join(directory, name);
  // Cargo builds the programs again when a file is touched, so equal files are left alone.
  if (text === (await readFile(path, "utf8").catch(() => null))) continue;
  if (isCheck) {
    console.error(`${path} differs from a fresh build: run \`npm run build\``);
    process.exitCode = 1;
  } else {
    await writeFile(path, text);
  }
}
