// One file: its contents at the slider's instant, and all its versions.

import { useRef, useState } from "preact/hooks";
import { useLoad } from "../api/load";
import { failure, fetched, get, url } from "../api/request";
import { isBefore, toMs } from "../api/time";
import type { Instant, Reply, Version } from "../api/types";
import { mediaKind } from "../media/media";
import { Player } from "../media/viewer";
import { type Params, replace } from "../route";
import { useCan } from "../shell/session";
import { useFocusHeir } from "../ui/focus";
import { Icon } from "../ui/icon";
import { Empty } from "../ui/parts";
import { Await } from "../ui/states";
import { bytes, capital, counted, joined, moment, SECOND } from "../words";
import type { Act, Verb } from "./actions";
import { nameOf } from "./paths";
import { type Restore, RestoreButton } from "./restore";

const TEXT_BYTES_MAX = 64 * 1024;
/** A larger image is loaded only on request. */
const IMAGE_BYTES_MAX = 32 * 1024 * 1024;
const REFRESH_MS = 5 * SECOND;

/** Null if the bytes are no text. */
async function textAt(address: string): Promise<string | null> {
  const response = await fetched(address, { headers: { Range: `bytes=0-${TEXT_BYTES_MAX - 1}` } });
  // A stream may end within a character.
  const text = new TextDecoder().decode(await response.arrayBuffer(), { stream: true });
  return text.includes("\0") || text.split("\ufffd").length > 1 + text.length / 20 ? null : text;
}

function Text({ address, size }: { address: string; size: number }) {
  // It is read once: after a change, this address may be that of another version.
  const read = useRef<Promise<string | null>>(undefined);
  const load = () => {
    read.current = read.current?.catch(() => textAt(address)) ?? textAt(address);
    return read.current;
  };
  const shown = (text: string | null) =>
    text === null ? (
      <Empty>No preview for this kind of file.</Empty>
    ) : (
      // biome-ignore lint/a11y/noNoninteractiveTabindex: the keyboard must be able to scroll it
      <section class="text" tabIndex={0} aria-label="Contents">
        <pre>{text}</pre>
        {size > TEXT_BYTES_MAX && <small>The first {bytes(TEXT_BYTES_MAX)} are shown.</small>}
      </section>
    );
  return <Await of={useLoad(address, load)}>{shown}</Await>;
}

const livesAt = ({ created_at, died_at }: Version, at: Instant) => !isBefore(at, created_at) && (!died_at || isBefore(at, died_at));

interface PreviewProps {
  path: string;
  version: Version;
  preview: string | null;
  at?: Instant;
  /** The link to the viewer. */
  enlarged: string;
}

function Preview({ path, version: { kind, size }, preview, at, enlarged }: PreviewProps) {
  // A file is not loaded again while the slider moves within one version.
  const [address] = useState(url("/files/content", { path, at, inline: true }));
  if (kind !== "file") return <Empty>This is a {kind === "special" ? "special file" : kind}.</Empty>;
  if (!size) return <Empty>The file is empty.</Empty>;
  const media = mediaKind(preview);
  if (!media) return <Text address={address} size={size} />;
  const isOnRequest = media === "pdf" || (media === "image" && size > IMAGE_BYTES_MAX);
  if (isOnRequest) {
    return (
      <a class="button" href={enlarged}>
        Open the {media === "pdf" ? "PDF" : "image"}
      </a>
    );
  }
  const player = <Player media={{ name: nameOf(path), kind: media, address }} />;
  if (media !== "image") return player;
  return (
    <a class="enlarge" href={enlarged} title="Show at full size">
      {player}
    </a>
  );
}

const CHANGES: Verb[] = ["rename", "move", "delete"];

function ChangeButton({ verb, onClick }: { verb: Verb; onClick: () => void }) {
  return (
    <button ref={useFocusHeir()} type="button" class="small" onClick={onClick}>
      {capital(verb)}
    </button>
  );
}

interface Props {
  path: string;
  at?: Instant;
  here: (params: Params) => string;
  restore: Restore;
  act: Act;
}

function Versions({ path, at, here, restore, act, of, isCurrent }: Props & { of: Reply<"/files/versions">; isCurrent: boolean }) {
  const { versions, more, former_directory: isFormer } = of;
  const can = useCan();
  // The current version is read in the present: the instant of its creation may no longer be kept.
  const ownInstant = (version: Version) => (version.died_at || isFormer ? version.at : undefined);
  // At any instant but the slider's, the path may lead through another directory.
  const instantOf = (version: Version) => (at && livesAt(version, at) ? at : ownInstant(version));
  // A name that was deleted by then shows its last version.
  const shown = versions.find((version) => !at || !isBefore(at, version.created_at));
  const isTaken = !isFormer && versions[0]?.died_at === null;
  const mayChange = can.write && !at && isCurrent && !isFormer && shown?.died_at === null;
  const close = () => replace(here({ open: undefined }));
  // A deleted file stays open, because its versions can be restored here.
  const change = (verb: Verb, { kind }: Version) => act({ verb, targets: [{ path, kind }], onDone: verb === "delete" ? undefined : close });
  const living = isFormer ? "its directory was moved later" : "current";
  const fate = ({ went, by }: Version) => (went ? joined([went === "moved" ? "moved away" : went, by && `by ${by}`], " ") : living);
  return (
    <>
      <div class="preview">
        {shown ? (
          <Preview
            key={`${shown.created_at} ${shown.died_at} ${shown.size}`}
            path={path}
            version={shown}
            preview={of.preview}
            at={instantOf(shown)}
            enlarged={here({ show: path, open: undefined, deleted: undefined })}
          />
        ) : (
          <Empty>This file did not exist at that time.</Empty>
        )}
      </div>
      <div class="apart">
        <h4>{more ? `The latest ${versions.length} versions` : counted(versions.length, "version")}</h4>
        <div class="tools">
          {mayChange && CHANGES.map((verb) => <ChangeButton key={verb} verb={verb} onClick={() => change(verb, shown)} />)}
          {can.share && shown?.kind === "file" && (
            <button
              type="button"
              class="small"
              onClick={() => act({ verb: "share", targets: [{ path, kind: "file" }], at: instantOf(shown) })}
            >
              <Icon name="share" />
              Share
            </button>
          )}
          {shown?.kind === "file" && (
            <a class="button small" href={url("/files/content", { path, at: instantOf(shown) })} download>
              <Icon name="download" />
              Download
            </a>
          )}
        </div>
      </div>
      <ol class="versions" aria-label="Versions">
        {versions.map((version) => (
          <li key={version.created_at} class={version === shown ? "shown" : ""}>
            <a href={here({ at: (isFormer ? instantOf : ownInstant)(version) })} aria-current={version === shown}>
              {moment(toMs(version.created_at))}
              <small>
                {joined([version.size !== null && bytes(version.size), version.came === "undeleted" && "restored", fate(version)], " · ")}
              </small>
            </a>
            {can.write && version.died_at && version.went !== "moved" && (!isFormer || version === shown) && (
              <RestoreButton path={path} at={instantOf(version) ?? null} isTaken={isTaken} restore={restore} />
            )}
          </li>
        ))}
      </ol>
    </>
  );
}

export function Details(props: Props) {
  const { path, at, here } = props;
  const [openedAt] = useState(at);
  // The directory of that path may be another one at each instant, or there may be none.
  const load = () =>
    get("/files/versions", { path, at }).catch((error) =>
      at !== openedAt && ["not_found", "not_kept"].includes(failure(error).code)
        ? get("/files/versions", { path, at: openedAt })
        : Promise.reject(error),
    );
  const versions = useLoad(at ?? "", load, REFRESH_MS);
  return (
    <section class="details" aria-label="File">
      <div class="apart">
        <h3>
          <bdi>{nameOf(path)}</bdi>
        </h3>
        <a class="button bare" href={here({ open: undefined })} aria-label="Close the file">
          <Icon name="close" />
        </a>
      </div>
      <Await of={versions}>{(of) => <Versions {...props} of={of} isCurrent={versions.isCurrent} />}</Await>
    </section>
  );
}
