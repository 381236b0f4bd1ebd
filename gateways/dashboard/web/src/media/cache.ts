// Keeps thumbnails in the browser. Everything works without this cache, because a browser may refuse to store data.

const STORE = "thumbnails";
/** About 300 MB. A fuller cache is emptied when the next page opens it. */
const THUMBNAILS_MAX = 30_000;

const result = <T>(request: IDBRequest<T>) =>
  new Promise<T>((resolve, reject) => {
    request.onsuccess = () => resolve(request.result);
    request.onerror = () => reject(request.error);
  });

async function open(): Promise<IDBDatabase> {
  const request = indexedDB.open("eggsfs");
  request.onupgradeneeded = () => request.result.createObjectStore(STORE);
  const database = await result(request);
  const store = database.transaction(STORE, "readwrite").objectStore(STORE);
  if ((await result(store.count())) > THUMBNAILS_MAX) store.clear();
  return database;
}

let opened: Promise<IDBDatabase> | undefined;

async function withStore<T>(mode: IDBTransactionMode, use: (store: IDBObjectStore) => IDBRequest<T>): Promise<T | undefined> {
  try {
    opened ??= open();
    return await result(use((await opened).transaction(STORE, mode).objectStore(STORE)));
  } catch {
    return undefined;
  }
}

export const cachedThumbnail = (key: string) => withStore<Blob | undefined>("readonly", (store) => store.get(key));
export const keepThumbnail = (key: string, thumbnail: Blob) => withStore("readwrite", (store) => store.put(thumbnail, key));
/** The next person who uses this browser must not find the photos of a user who has logged out. */
export const forgetThumbnails = () => withStore("readwrite", (store) => store.clear());
