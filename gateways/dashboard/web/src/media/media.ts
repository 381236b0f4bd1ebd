// A photo, video, sound or PDF, as the dashboard and the share pages hand it to thumbnails and the viewer.

const KINDS = ["image", "video", "audio", "pdf"] as const;

export interface Media {
  /** Identifies the file within its list. */
  id: string;
  name: string;
  kind: (typeof KINDS)[number];
  size: number;
  /** The ETag of the contents, without its quotes. */
  version: string;
  /** The URL at which a browser shows the file. */
  address: string;
  download: string;
}

export const mediaKind = (word: string | null | undefined) => KINDS.find((kind) => kind === word);
