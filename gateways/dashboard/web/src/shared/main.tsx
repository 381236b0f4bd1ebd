// The entry of the share pages' bundle. It adds thumbnails and the viewer to the table that the server has written.

import { render } from "preact";
import { useEffect, useState } from "preact/hooks";
import { type Media, mediaKind } from "../media/media";
import { Thumbnail } from "../media/thumbnail";
import { Viewer } from "../media/viewer";
import "./shared.css";

function mediaOf(link: HTMLAnchorElement): Media[] {
  const kind = mediaKind(link.dataset.media);
  const { href, textContent, dataset } = link;
  const file = { id: href, name: textContent, size: Number(dataset.size), version: dataset.version ?? "" };
  return kind ? [{ ...file, kind, address: `${href}?inline`, download: `${href}?download` }] : [];
}

const all = [...document.querySelectorAll<HTMLAnchorElement>("a[data-media]")].flatMap(mediaOf);

/** The open file is kept in the browser's history, so that the back button closes the viewer. */
function Gallery() {
  const [id, setId] = useState<unknown>(history.state);
  useEffect(() => {
    const follow = () => setId(history.state);
    const open = (event: MouseEvent) => {
      const address = (event.target as Element).closest<HTMLAnchorElement>("a[data-media]")?.href;
      if (!address || event.ctrlKey || event.metaKey || event.shiftKey) return;
      event.preventDefault();
      history.pushState(address, "");
      follow();
    };
    addEventListener("popstate", follow);
    addEventListener("click", open);
  }, []);
  const show = (media: Media) => {
    history.replaceState(media.id, "");
    setId(media.id);
  };
  const index = all.findIndex((media) => media.id === id);
  const tile = (media: Media) => (
    <a key={media.id} href={media.id} data-media={media.kind} aria-label={media.name} title={media.name}>
      <Thumbnail media={media} />
    </a>
  );
  return (
    <>
      <div class="gallery">{all.filter(({ kind }) => kind === "image" || kind === "video").map(tile)}</div>
      {index >= 0 && <Viewer all={all} index={index} onShow={show} onClose={() => history.back()} />}
    </>
  );
}

const root = document.createElement("div");
document.querySelector("table")?.before(root);
render(<Gallery />, root);
