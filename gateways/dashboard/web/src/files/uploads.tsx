// Uploads, one after the other. They go on while other directories and tabs are looked at.

import { useEffect, useRef, useState } from "preact/hooks";
import { changed } from "../api/load";
import { type Failure, failure, upload } from "../api/request";
import { Icon } from "../ui/icon";
import { Bar } from "../ui/parts";
import { say } from "../ui/states";
import { bytes, capital, count, counted } from "../words";
import { child, nameOf } from "./paths";

interface Job {
  file: File;
  path: string;
  replace: boolean;
  sent: number;
  error?: Failure;
  stop: AbortController;
}

const JOBS_SHOWN_MAX = 4;

const jobs = new Set<Job>();
let redraw = () => {};
let isRunning = false;

const nextJob = () => [...jobs].find((job) => !job.error);

async function run() {
  redraw();
  if (isRunning) return;
  isRunning = true;
  const done: string[] = [];
  for (let job = nextJob(); job; job = nextJob()) {
    const current = job;
    const progress = (sent: number) => {
      current.sent = sent;
      redraw();
    };
    try {
      await upload({ path: job.path, replace: job.replace }, job.file, progress, job.stop.signal);
      jobs.delete(job);
      done.push(nameOf(job.path));
    } catch (error) {
      job.error = failure(error);
    }
    redraw();
  }
  isRunning = false;
  changed();
  if (done.length > 0) say(`Uploaded ${done.length === 1 ? done[0] : counted(done.length, "file")}.`);
}

addEventListener("beforeunload", (event) => isRunning && event.preventDefault());

export function useUploads(directory: string) {
  const [isOver, setOver] = useState(false);
  const add = (files: File[]) => {
    for (const file of files) jobs.add({ file, path: child(directory, file.name), replace: false, sent: 0, stop: new AbortController() });
    run();
  };
  const dropZone = {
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
      const items = [...(event.dataTransfer?.items ?? [])];
      const files = items.filter((item) => !item.webkitGetAsEntry()?.isDirectory);
      if (files.length < items.length) say("Directories are left out. Copy them with eggsctl put -r.");
      add(files.flatMap((item) => item.getAsFile() ?? []));
    },
  };
  return { add, dropZone };
}

export function UploadButton({ onFiles }: { onFiles: (files: File[]) => void }) {
  const input = useRef<HTMLInputElement>(null);
  const take = (input: HTMLInputElement) => {
    onFiles([...(input.files ?? [])]);
    input.value = "";
  };
  return (
    <>
      <button type="button" onClick={() => input.current?.click()}>
        <Icon name="upload" />
        Upload
      </button>
      <input ref={input} type="file" multiple hidden onChange={(event) => take(event.currentTarget)} />
    </>
  );
}

function Upload({ job }: { job: Job }) {
  const { file, path, sent, error } = job;
  const replace = () => {
    Object.assign(job, { replace: true, sent: 0, error: undefined });
    run();
  };
  const cancel = () => {
    job.stop.abort();
    jobs.delete(job);
    redraw();
  };
  return (
    <li class={`notice ${error ? "warn" : "plain"}`}>
      <bdi>{nameOf(path)}</bdi>
      {error ? (
        <p role="alert">{error.code === "exists" ? "A file has this name already." : capital(error.message)}</p>
      ) : (
        <Bar parts={[["used", sent]]} whole={file.size} label={`${bytes(sent)} of ${bytes(file.size)} sent`} />
      )}
      {error?.code === "exists" && (
        <button type="button" class="small" onClick={replace}>
          Replace
        </button>
      )}
      <button type="button" class="small" onClick={cancel}>
        Cancel
      </button>
    </li>
  );
}

export function Uploads() {
  const [, setRound] = useState(0);
  useEffect(() => {
    redraw = () => setRound((round) => round + 1);
  }, []);
  if (jobs.size === 0) return null;
  return (
    <ul class="uploads" aria-label="Uploads">
      {[...jobs].slice(0, JOBS_SHOWN_MAX).map((job) => (
        <Upload key={job.path} job={job} />
      ))}
      {jobs.size > JOBS_SHOWN_MAX && <li class="quiet">and {count(jobs.size - JOBS_SHOWN_MAX)} more</li>}
    </ul>
  );
}
