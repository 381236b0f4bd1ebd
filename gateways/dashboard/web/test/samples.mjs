// Small files of the kinds that the dashboard shows. `clip.webm` is three seconds of FFmpeg's `testsrc` pattern.

import { readFileSync } from "node:fs";
import { join } from "node:path";

export const video = readFileSync(join(import.meta.dirname, "clip.webm"));

/** Lets the browser encode a JPEG whose left half has one colour, and whose right half has another. */
export async function jpeg(page, width, height, left, right = left) {
  const draw = async ([width, height, left, right]) => {
    const canvas = new OffscreenCanvas(width, height);
    const pen = canvas.getContext("2d");
    for (const [index, colour] of [left, right].entries()) {
      pen.fillStyle = colour;
      pen.fillRect((index * width) / 2, 0, width / 2, height);
    }
    return [...new Uint8Array(await (await canvas.convertToBlob({ type: "image/jpeg" })).arrayBuffer())];
  };
  return Buffer.from(await page.evaluate(draw, [width, height, left, right]));
}

/** Adds an Exif segment with an orientation and a preview to a JPEG, as a camera does. */
export function withPreview(photo, preview, orientation) {
  const words = (...numbers) => Buffer.from(numbers.flatMap((number) => [number >> 8, number & 0xff]));
  const header = words(0x4d4d, 42, 0, 8);
  const photoTags = words(1, 0x0112, 3, 0, 1, orientation, 0, 0, 26);
  const previewTags = words(2, 0x0201, 4, 0, 1, 0, 56, 0x0202, 4, 0, 1, 0, preview.length, 0, 0);
  const exif = Buffer.concat([Buffer.from("Exif\0\0"), header, photoTags, previewTags, preview]);
  return Buffer.concat([photo.subarray(0, 2), words(0xffe1, exif.length + 2), exif, photo.subarray(2)]);
}

/** Three seconds of silence. */
export function sound() {
  const rate = 8000;
  const header = Buffer.from("RIFF....WAVEfmt ....................data....");
  const numbers = { 4: 36 + 3 * rate, 16: 16, 20: 0x10001, 24: rate, 28: rate, 32: 0x80001, 40: 3 * rate };
  for (const [offset, number] of Object.entries(numbers)) header.writeUInt32LE(number, Number(offset));
  return Buffer.concat([header, Buffer.alloc(3 * rate, 128)]);
}

/** A PDF of one page that runs `script` when it is opened. Viewers rebuild its missing table of objects. */
export const pdf = (script) => `%PDF-1.4
1 0 obj <</Type/Catalog/Pages 2 0 R/OpenAction<</S/JavaScript/JS(${script})>>>> endobj
2 0 obj <</Type/Pages/Kids[3 0 R]/Count 1>> endobj
3 0 obj <</Type/Page/Parent 2 0 R/MediaBox[0 0 300 200]/Contents 4 0 R
/Resources<</Font<</F<</Type/Font/Subtype/Type1/BaseFont/Helvetica>>>>>>>> endobj
4 0 obj <</Length 37>> stream
BT /F 24 Tf 40 100 Td (A paper) Tj ET
endstream endobj
trailer <</Root 1 0 R>>
%%EOF`;
