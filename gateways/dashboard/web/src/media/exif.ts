// Finds the preview that a camera has embedded in a JPEG (Exif 2.3, section 4.5.8).

export interface EmbeddedPreview {
  bytes: Uint8Array<ArrayBuffer>;
  /** The photo's Exif orientation, from 1 to 8. The preview is stored unturned, like the photo. */
  orientation: number;
}

const START_OF_IMAGE = 0xffd8;
const START_OF_SCAN = 0xffda;
const APP1 = 0xffe1;
/** The bytes "Exif". */
const EXIF = 0x45786966;
const LITTLE_ENDIAN = 0x4949;
const TAGS = { orientation: 0x0112, previewOffset: 0x0201, previewLength: 0x0202 };
const TYPE_SHORT = 3;
const ENTRY_BYTES = 12;

/** Returns the offset of the TIFF structure in the Exif segment. */
function findTiff(jpeg: DataView): number | undefined {
  if (jpeg.getUint16(0) !== START_OF_IMAGE) return undefined;
  for (let at = 2; jpeg.getUint8(at) === 0xff && jpeg.getUint16(at) !== START_OF_SCAN; at += 2 + jpeg.getUint16(at + 2)) {
    if (jpeg.getUint16(at) === APP1 && jpeg.getUint32(at + 4) === EXIF) return at + 10;
  }
  return undefined;
}

/** Returns the numbers in one directory of tags, and the offset of the next directory. */
function readTags(tiff: DataView, offset: number, isLittle: boolean) {
  const end = offset + 2 + tiff.getUint16(offset, isLittle) * ENTRY_BYTES;
  const values = new Map<number, number>();
  for (let at = offset + 2; at < end; at += ENTRY_BYTES) {
    const isShort = tiff.getUint16(at + 2, isLittle) === TYPE_SHORT;
    values.set(tiff.getUint16(at, isLittle), isShort ? tiff.getUint16(at + 8, isLittle) : tiff.getUint32(at + 8, isLittle));
  }
  return { values, next: tiff.getUint32(end, isLittle) };
}

/** `head` is the beginning of a file. Returns undefined if it has no whole preview, or is damaged. */
export function embeddedPreview(head: ArrayBuffer): EmbeddedPreview | undefined {
  try {
    const start = findTiff(new DataView(head));
    if (start === undefined) return undefined;
    const tiff = new DataView(head, start);
    const isLittle = tiff.getUint16(0) === LITTLE_ENDIAN;
    const photo = readTags(tiff, tiff.getUint32(4, isLittle), isLittle);
    if (photo.next === 0) return undefined;
    const preview = readTags(tiff, photo.next, isLittle).values;
    const offset = preview.get(TAGS.previewOffset);
    const length = preview.get(TAGS.previewLength);
    if (!offset || !length) return undefined;
    return { bytes: new Uint8Array(head, start + offset, length), orientation: photo.values.get(TAGS.orientation) ?? 1 };
  } catch (error) {
    // An offset points beyond the bytes.
    if (error instanceof RangeError) return undefined;
    throw error;
  }
}
