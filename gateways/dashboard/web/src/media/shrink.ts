// Makes the thumbnail of a photo. The server decodes no images, so a damaged one can harm only this tab.

import { cachedThumbnail, keepThumbnail } from "./cache";
import { embeddedPreview } from "./exif";
import type { Media } from "./media";

/** The Exif segment has at most 64 KiB, and only a few small segments come before it. */
const HEAD_BYTES = 72 * 1024;
/** A larger image without an embedded preview gets no thumbnail. */
const IMAGE_BYTES_MAX = 48 * 1024 * 1024;
const WIDTH = 320;
const QUALITY = 0.8;
/** A decoded photo takes about 100 MB, so only a few are handled at a time. */
const AT_ONCE = 3;
/** Nothing is fetched for a photo that is scrolled past within this time. */
const SETTLE_MS = 120;
/** For each Exif orientation from 2 on, the matrix that turns the image upright around its centre. */
const TURNS = [
  [-1, 0, 0, 1],
  [-1, 0, 0, -1],
  [1, 0, 0, -1],
  [0, 1, 1, 0],
  [0, 1, -1, 0],
  [0, -1, -1, 0],
  [0, -1, 1, 0],
];

let running = 0;
const waiting: (() => void)[] = [];

/** Runs `work` once fewer than AT_ONCE others are running. */
async function inTurn<T>(work: () => Promise<T>): Promise<T> {
  if (running < AT_ONCE) running++;
  else await new Promise<void>((start) => waiting.push(start));
  try {
    return await work();
  } finally {
    const next = waiting.shift();
    if (next) next();
    else running--;
  }
}

function encode(image: ImageBitmap, orientation = 1): Promise<Blob> {
  const [a = 1, b = 0, c = 0, d = 1] = TURNS[orientation - 2] ?? [];
  const canvas = a === 0 ? new OffscreenCanvas(image.height, image.width) : new OffscreenCanvas(image.width, image.height);
  const pen = canvas.getContext("2d");
  pen?.setTransform(a, b, c, d, canvas.width / 2, canvas.height / 2);
  pen?.drawImage(image, -image.width / 2, -image.height / 2);
  image.close();
  return canvas.convertToBlob({ type: "image/webp", quality: QUALITY });
}

async function fromPreview(head: Blob): Promise<Blob | undefined> {
  const preview = embeddedPreview(await head.arrayBuffer());
  const image = preview && (await createImageBitmap(new Blob([preview.bytes])).catch(() => undefined));
  return image && encode(image, preview.orientation);
}

async function make({ address, size, version }: Media, signal: AbortSignal) {
  let isThatVersion = true;
  const read = async (range: string) => {
    const response = await fetch(address, { headers: { Range: `bytes=${range}` }, signal });
    if (!response.ok) throw new Error(`the server answered with status ${response.status}`);
    isThatVersion &&= response.headers.get("ETag") === `"${version}"`;
    return response.blob();
  };
  const head = await read(`0-${HEAD_BYTES - 1}`);
  let thumbnail = await fromPreview(head);
  if (!thumbnail) {
    if (size > IMAGE_BYTES_MAX) throw new Error("the image is too large");
    const whole = size > HEAD_BYTES ? new Blob([head, await read(`${HEAD_BYTES}-`)]) : head;
    thumbnail = await encode(await createImageBitmap(whole, { resizeWidth: WIDTH, resizeQuality: "medium" }));
  }
  return { thumbnail, isThatVersion };
}

/** Fails if the image cannot be read or decoded, or if `signal` says that it is no longer wanted. */
export async function thumbnailOf(media: Media, signal: AbortSignal): Promise<Blob> {
  // The size tells versions of different clusters apart, which may have run at the same address.
  const key = `${media.version} ${media.size}`;
  const cached = await cachedThumbnail(key);
  if (cached) return cached;
  await new Promise((done) => setTimeout(done, SETTLE_MS));
  signal.throwIfAborted();
  const { thumbnail, isThatVersion } = await inTurn(() => make(media, signal));
  if (isThatVersion) await keepThumbnail(key, thumbnail);
  return thumbnail;
}
