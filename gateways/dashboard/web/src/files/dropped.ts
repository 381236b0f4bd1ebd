// What a browser hands over for an upload, as one flat list.

/** A file, or else a directory. The path is relative, as in `photos/2020/a.jpg`. */
export interface Source {
  path: string;
  file?: File;
}

/** The page keeps all of them in memory, and sends one after the other. */
export const SOURCES_MAX = 50_000;

/** The files of a chooser, each after its directory. A chooser does not report empty directories. */
export function chosen(files: File[]): Source[] {
  const directories = new Set([""]);
  return files.flatMap((file) => {
    const path = file.webkitRelativePath || file.name;
    const directory = path.slice(0, Math.max(0, path.lastIndexOf("/")));
    if (directories.has(directory)) return [{ path, file }];
    directories.add(directory);
    return [{ path: directory }, { path, file }];
  });
}

async function walk(entry: FileSystemEntry, sources: Source[]) {
  const path = entry.fullPath.slice(1);
  if (sources.length > SOURCES_MAX) return;
  if (entry.isFile) {
    sources.push({ path, file: await new Promise((resolve, reject) => (entry as FileSystemFileEntry).file(resolve, reject)) });
    return;
  }
  sources.push({ path });
  const reader = (entry as FileSystemDirectoryEntry).createReader();
  // Each call gives only some of the entries.
  const read = () => new Promise<FileSystemEntry[]>((resolve, reject) => reader.readEntries(resolve, reject));
  for (let some = await read(); some.length > 0; some = await read()) {
    for (const inner of some) await walk(inner, sources);
  }
}

/** All that is in the dropped files and directories. It stops soon after `SOURCES_MAX`. */
export async function dropped(transfer: DataTransfer): Promise<Source[]> {
  // The items are gone after the first wait.
  const tops = [...transfer.items].flatMap((item) => item.webkitGetAsEntry() ?? item.getAsFile() ?? []);
  const sources: Source[] = [];
  for (const top of tops) {
    if (top instanceof File) sources.push({ path: top.name, file: top });
    else await walk(top, sources);
  }
  return sources;
}
