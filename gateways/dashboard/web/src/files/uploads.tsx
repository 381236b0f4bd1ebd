// Uploads, one after the other. They go on while other directories and tabs are looked at.

import { useEffect, useRef, useState } from "preact/hooks";
import { changed } from "../api/load";
import { type Failure, failure, send, upload } from "../api/request";
import { toInstant } from "../api/time";
import { Icon } from "../ui/icon";
import { Menu } from "../ui/menu";
import { Bar } from "../ui/parts";
import { say } from "../ui/states";
import { bytes, capital, count, counted, joined } from "../words";
import { chosen, dropped, SOURCES_MAX, type Source } from "./dropped";
import { child, nameOf } from "./paths";

interface Job {
  /** Without a file, the job makes a directory. */
  file?: File;
  path: string;
  replace: boolean;
  sent: number;
  error?: Failure;
  stop: AbortController;
}

const FAILURES_SHOWN_MAX = 2;

const waiting = new Set<Job>();
const failed = new Set<Job>();
let redraw = () => {};
let isRunning = false;

async function perform(job: Job) {
  const { file, path, replace } = job;
  const progress = (sent: number) => {
    job.sent = sent;
    redraw();
  };
  if (file)
    await upload(
      { path, replace, modified: file.lastModified > 0 ? toInstant(file.lastModified) : undefined },
      file,
      progress,
      job.stop.signal,
    );
  else await send("post", "/files/directory", { body: { path, parents: true } });
}

async function run() {
  redraw();
  if (isRunning) return;
  isRunning = true;
  const done: string[] = [];
  // The loop also meets the jobs that are added meanwhile.
  for (const job of waiting) {
    try {
      await perform(job);
      if (job.file) done.push(nameOf(job.path));
    } catch (error) {
      job.error = failure(error);
      if (!job.stop.signal.aborted) failed.add(job);
    }
    waiting.delete(job);
    redraw();
  }
  isRunning = false;
  changed();
  if (done.length > 0) say(`Uploaded ${done.length === 1 ? done[0] : counted(done.length, "file")}.`);
}

addEventListener("beforeunload", (event) => isRunning && event.preventDefault());

function add(directory: string, sources: Source[]) {
  if (waiting.size + failed.size + sources.length > SOURCES_MAX) {
    return say(`Nothing was added: at most ${count(SOURCES_MAX)} files can be queued for upload.`);
  }
  for (const { path, file } of sources)
    waiting.add({ file, path: child(directory, path), replace: false, sent: 0, stop: new AbortController() });
  run();
}

/** The attributes of an element onto which files and directories can be dropped. */
export function useDropZone(directory: string) {
  const [isOver, setOver] = useState(false);
  return {
    "data-drop": isOver || undefined,
    onDragOver(event: DragEvent) {
      if (!event.dataTransfer?.types.includes("Files")) return;
      event.preventDefault();
      setOver(true);
    },
    onDragLeave: () => setOver(false),
    onDrop(event: DragEvent) {
      event.preventDefault();
      setOver(false);
      if (!event.dataTransfer) return;
      dropped(event.dataTransfer).then(
        (sources) => add(directory, sources),
        (error) => say(`Nothing was uploaded: ${failure(error).message}`),
      );
    },
  };
}

export function UploadButton({ directory }: { directory: string }) {
  const files = useRef<HTMLInputElement>(null);
  const tree = useRef<HTMLInputElement>(null);
  useEffect(() => tree.current?.setAttribute("webkitdirectory", ""), []);
  const take = (input: HTMLInputElement) => {
    add(directory, chosen([...(input.files ?? [])]));
    input.value = "";
  };
  return (
    <>
      <Menu
        label="Upload"
        items={[
          ["file", "Files…", () => files.current?.click()],
          ["directory", "A directory…", () => tree.current?.click()],
        ]}
      >
        <Icon name="upload" />
        <span class="word">Upload</span>
      </Menu>
      <input ref={files} type="file" multiple hidden onChange={(event) => take(event.currentTarget)} />
      <input ref={tree} type="file" hidden onChange={(event) => take(event.currentTarget)} />
    </>
  );
}

const isTaken = (job: Job) => job.file !== undefined && job.error?.code === "exists";

function cancel(jobs: Job[]) {
  for (const job of jobs) {
    job.stop.abort();
    waiting.delete(job);
    failed.delete(job);
  }
  redraw();
}

function retry(jobs: Job[]) {
  for (const job of jobs) {
    failed.delete(job);
    waiting.add({ ...job, replace: job.replace || isTaken(job), sent: 0, error: undefined });
  }
  run();
}

const button = (words: string, act: () => void) => (
  <button type="button" class="small" onClick={act}>
    {words}
  </button>
);

function Running({ job: { file, path, sent } }: { job: Job }) {
  const size = file?.size ?? 0;
  return (
    <li class="notice plain">
      <bdi>{nameOf(path)}</bdi>
      <Bar parts={[["used", sent]]} whole={size} label={`${bytes(sent)} of ${bytes(size)} sent`} />
      {waiting.size > 1 && <span>and {count(waiting.size - 1)} more</span>}
      {button(waiting.size > 1 ? "Cancel all" : "Cancel", () => cancel([...waiting]))}
    </li>
  );
}

/** One line for each job, or one for all if they are many. */
function Failed({ jobs }: { jobs: Job[] }) {
  const line = (job: Job, all: Job[]) => (
    <li key={job.path} class="notice warn">
      <bdi>{joined([nameOf(job.path), all.length > 1 && `and ${count(all.length - 1)} more`], " ")}</bdi>
      <p role="alert">{isTaken(job) ? "A file has this name already." : capital(job.error?.message ?? "")}</p>
      {button(isTaken(job) ? joined(["Replace", all.length > 1 && "all"], " ") : "Try again", () => retry(all))}
      {button("Skip", () => cancel(all))}
    </li>
  );
  return <>{jobs.length > FAILURES_SHOWN_MAX && jobs[0] ? line(jobs[0], jobs) : jobs.map((job) => line(job, [job]))}</>;
}

export function Uploads() {
  const [, setRound] = useState(0);
  useEffect(() => {
    redraw = () => setRound((round) => round + 1);
  }, []);
  const [running] = waiting;
  if (!running && failed.size === 0) return null;
  return (
    <ul class="uploads" aria-label="Uploads">
      {running && <Running job={running} />}
      <Failed jobs={[...failed].filter(isTaken)} />
      <Failed jobs={[...failed].filter((job) => !isTaken(job))} />
    </ul>
  );
}
