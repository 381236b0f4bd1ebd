// The small picture of a file. It is loaded only while it is on or near the screen.

import { useEffect, useRef, useState } from "preact/hooks";
import { Icon } from "../ui/icon";
import type { Media } from "./media";
import { thumbnailOf } from "./shrink";
import "./media.css";

const ICONS = { image: "image", video: "play", audio: "sound", pdf: "file" } as const;

export function Thumbnail({ media }: { media: Media }) {
  const frame = useRef<HTMLSpanElement>(null);
  const [isNear, setNear] = useState(false);
  const [address, setAddress] = useState<string>();
  useEffect(() => {
    const observer = new IntersectionObserver((changes) => setNear(changes.at(-1)?.isIntersecting ?? false), { rootMargin: "200px" });
    if (frame.current) observer.observe(frame.current);
    return () => observer.disconnect();
  }, []);
  useEffect(() => {
    if (!isNear || media.kind !== "image") return;
    const stop = new AbortController();
    const show = (thumbnail: Blob) => {
      if (stop.signal.aborted) return;
      const made = URL.createObjectURL(thumbnail);
      stop.signal.addEventListener("abort", () => URL.revokeObjectURL(made));
      setAddress(made);
    };
    // The icon stays if there is no thumbnail.
    thumbnailOf(media, stop.signal).then(show, () => {});
    return () => {
      stop.abort();
      setAddress(undefined);
    };
  }, [isNear, media.kind, media.version]);
  return (
    <span ref={frame} class="thumbnail">
      {address ? <img src={address} alt="" /> : <Icon name={ICONS[media.kind]} />}
    </span>
  );
}
