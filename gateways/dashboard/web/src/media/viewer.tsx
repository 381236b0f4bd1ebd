// Shows one file of a list across the whole window. Buttons, arrow keys and swipes lead to its neighbours.

import type { ComponentChildren } from "preact";
import { useLayoutEffect, useRef, useState } from "preact/hooks";
import { Icon } from "../ui/icon";
import type { Media } from "./media";
import "./media.css";

/** A finger must move this far sideways for a swipe. */
const SWIPE_PX = 50;

export function Player({ media: { name, kind, address } }: { media: Pick<Media, "name" | "kind" | "address"> }) {
  const [isBroken, setBroken] = useState(false);
  const fail = () => setBroken(true);
  if (isBroken) return <p class="unplayable">This browser cannot show this file. Download it instead.</p>;
  switch (kind) {
    case "image":
      return <img src={address} alt={`Preview of ${name}`} draggable={false} onError={fail} />;
    case "video":
      // biome-ignore lint/a11y/useMediaCaption: stored files come without captions
      return <video src={address} aria-label={name} controls playsInline preload="metadata" onError={fail} />;
    case "audio":
      // biome-ignore lint/a11y/useMediaCaption: stored files come without captions
      return <audio src={address} aria-label={name} controls preload="metadata" onError={fail} />;
    case "pdf":
      // The browsers of phones show at most the first page of a PDF in a frame.
      return navigator.pdfViewerEnabled && matchMedia("(pointer: fine)").matches ? (
        <iframe src={address} title={name} />
      ) : (
        <a class="unplayable" href={address} target="_blank" rel="noopener">
          Open the PDF
        </a>
      );
  }
}

interface Props {
  all: Media[];
  index: number;
  /** The list has more files than those in `all`. */
  hasMore?: boolean;
  onShow: (media: Media) => void;
  onClose: () => void;
  /** Further buttons. */
  children?: ComponentChildren;
}

export function Viewer({ all, index, hasMore, onShow, onClose, children }: Props) {
  const dialog = useRef<HTMLDialogElement>(null);
  const touched = useRef<PointerEvent>(undefined);
  useLayoutEffect(() => {
    const element = dialog.current;
    element?.showModal();
    element?.focus();
    return () => element?.close();
  }, []);
  const media = all[index];
  if (!media) return null;
  const step = (by: number) => {
    const other = all[index + by];
    if (!other) return;
    // The focus may be on a player that is about to go away.
    if (!(document.activeElement instanceof HTMLButtonElement)) dialog.current?.focus();
    onShow(other);
  };
  const press = (event: KeyboardEvent) => {
    const by = { ArrowLeft: -1, ArrowRight: 1 }[event.key];
    // A player seeks with these keys, and with Alt they belong to the browser.
    if (by && !event.altKey && !(event.target instanceof HTMLMediaElement)) step(by);
  };
  const touch = (event: PointerEvent) => {
    const isZoomed = (visualViewport?.scale ?? 1) > 1;
    touched.current = event.isPrimary && !isZoomed && !(event.target instanceof HTMLMediaElement) ? event : undefined;
  };
  const release = ({ clientX, clientY }: PointerEvent) => {
    const start = touched.current;
    touched.current = undefined;
    if (start && Math.abs(clientX - start.clientX) > Math.max(SWIPE_PX, Math.abs(clientY - start.clientY))) {
      step(clientX < start.clientX ? 1 : -1);
    }
  };
  const neighbour = (label: string, by: number) => (
    <button type="button" aria-label={label} title={label} aria-disabled={!all[index + by]} onClick={() => step(by)}>
      <Icon name={by < 0 ? "left" : "right"} />
    </button>
  );
  return (
    <dialog ref={dialog} class="viewer" aria-label="Viewer" tabIndex={-1} onCancel={onClose} onKeyDown={press}>
      <div class="viewer-bar">
        <h2 aria-live="polite">
          <bdi>{media.name}</bdi>
        </h2>
        {neighbour("Previous", -1)}
        <span>{`${index + 1} of ${all.length}${hasMore ? "+" : ""}`}</span>
        {neighbour("Next", 1)}
        {children}
        <a href={media.download} download aria-label="Download" title="Download">
          <Icon name="download" />
        </a>
        <button type="button" aria-label="Close" title="Close" onClick={onClose}>
          <Icon name="close" />
        </button>
      </div>
      <div class="viewer-stage" onPointerDown={touch} onPointerUp={release}>
        <Player key={`${media.id} ${media.version}`} media={media} />
      </div>
    </dialog>
  );
}
