//! How drafts become versions, one after the other (MT-4).
//!
//! A publication *seals* the draft: what is written from then on goes into a new draft on top, so a file can
//! be published while it is written on. When the version is there, it becomes the base of the new draft. If
//! another mount has published the file meanwhile, both drafts are applied to that version, and the sealed
//! one is tried again. If the publication is refused, the two become one draft again, and nothing is lost.

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;

use eggs_proto::InodeId;

use super::draft::{Draft, Origin, Part, Source, StageId, parts};
use super::plan::{Contents, Plan};
use crate::errno::Errno;

/// Without sharing, each publication of a log copies all of it, and the version before takes room for as long
/// as the past is kept. So a log that grows slowly is copied no faster than this on average, and no more
/// often.
const LOG_BYTES_PER_SECOND: u64 = 16 << 10;
const LOGS_EVERY_MIN: Duration = Duration::from_secs(60);

/// Pieces of one draft. Beyond, a file that is written in very many places is refused more, as if the staging
/// directory were full.
const PIECES_MAX: usize = 1 << 20;

/// What the cluster has of a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Version {
    pub inode: InodeId,
    pub size: u64,
}

/// A version to be made.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Publication {
    pub contents: Contents,
    /// What the name must lead to; `None`: to nothing.
    pub expected: Option<InodeId>,
    /// The new version begins with all of that one, so programs that read it on other hosts may follow
    /// (MT-17).
    pub only_grows: bool,
}

/// Where the bytes of a write go.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Target {
    /// Into this stage, at the offset they have in the file.
    Stage(StageId),
    /// To a new writer, after all that the file has before the write. What lies between the end of the file
    /// and the write is zeros.
    NewStream,
    /// To the writer of the stream, in the same way: it first gets what lies between its end and the write.
    Stream,
}

/// When a stream may begin. Each takes much memory, and a write or read behind its end makes all of it a copy
/// in vain.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Streams {
    None,
    /// If nothing of an older version is left, and all was written in order.
    OfNewContents,
    /// Also if only the last writes were in order, and if a version must be copied for it. For when stages
    /// run out of room.
    OfAnyRun,
}

/// Why something cannot be done at once.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Unready {
    /// What was streamed must be in this stage first ([`super::Event::Settled`]).
    Settle(StageId),
    /// The bytes are being published. Ask again when that has ended.
    Later,
    /// It cannot be done at all.
    Failed(Errno),
}

/// The beginning of the file, sent to the cluster while it is written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stream {
    None,
    /// The draft has what was streamed.
    Open,
    /// The sealed draft has it, and is being published.
    Sealed,
    /// The writer has failed, and what it had is gone.
    Lost(Errno),
}

#[derive(Debug)]
struct Sealed {
    draft: Draft,
    number: u64,
    /// How often another version was in the way.
    rebased: u32,
}

/// The published version of a file, and the drafts on it.
#[derive(Debug)]
pub(crate) struct Layers {
    base: Option<Version>,
    sealed: Option<Sealed>,
    draft: Draft,
    /// Of the publication that the draft will be part of.
    number: u64,
    stream: Stream,
    /// Bytes that the writer of the stream has.
    streamed: u64,
    /// They are not how the file begins any more, so the stream can only be settled.
    is_stream_stale: bool,
    /// Its publication was refused. The writer can try that again, but takes no more bytes.
    is_stream_ended: bool,
    /// Where the draft's bytes go. In this stage, and only there, every byte is at the offset it has in the
    /// file.
    stage: StageId,
    unused: StageId,
    /// Stages that may have something.
    stages: BTreeSet<StageId>,
    /// The size of the file when a publication began last.
    copied: u64,
}

impl Layers {
    /// A file that has a version, or one that was made just now.
    pub fn new(base: Option<Version>) -> Layers {
        Layers {
            base,
            sealed: None,
            draft: base.map_or_else(Draft::of_new_file, |base| Draft::on(base.size)),
            number: 1,
            stream: Stream::None,
            streamed: 0,
            is_stream_stale: false,
            is_stream_ended: false,
            stage: StageId(0),
            unused: StageId(1),
            stages: BTreeSet::new(),
            copied: base.map_or(0, |base| base.size),
        }
    }

    pub fn base(&self) -> Option<Version> {
        self.base
    }

    pub fn size(&self) -> u64 {
        self.draft.size()
    }

    /// The size of what the draft changes.
    pub fn size_below(&self) -> u64 {
        let base = self.base.map_or(0, |base| base.size);
        self.sealed.as_ref().map_or(base, |sealed| sealed.draft.size())
    }

    /// The draft is worth a version, even if nothing is written.
    pub fn touch(&mut self) {
        self.draft.touch();
    }

    /// Whether there are changes that no publication has begun with.
    pub fn is_changed(&self) -> bool {
        self.draft.is_changed()
    }

    /// The publication that the draft will be part of.
    pub fn number(&self) -> u64 {
        self.number
    }

    /// The publication that has begun.
    pub fn under_way(&self) -> Option<u64> {
        self.sealed.as_ref().map(|sealed| sealed.number)
    }

    /// Whether the unpublished changes take nothing away from any version.
    pub fn only_append(&self) -> bool {
        self.draft.only_appends() && self.sealed.as_ref().is_none_or(|sealed| sealed.draft.only_appends())
    }

    /// Whether a log should be copied once more, `since` the last time: it has grown by a quarter, or it is
    /// worth that after this time.
    pub fn is_worth_a_copy(&self, since: Duration) -> bool {
        let has_grown = self.size().saturating_sub(self.copied) >= self.copied / 4;
        let pause = Duration::from_secs(self.size() / LOG_BYTES_PER_SECOND);
        has_grown || since >= pause.max(LOGS_EVERY_MIN)
    }

    fn new_stage(&mut self) {
        self.stage = self.unused;
        self.unused.0 += 1;
    }

    /// Where the bytes of a range are, as far as the file goes.
    pub fn read(&self, range: Range<u64>) -> Result<Vec<Part>, Unready> {
        let range = range.start.min(self.size())..range.end.min(self.size());
        let parts = match &self.sealed {
            Some(sealed) => parts(&[&sealed.draft, &self.draft], range),
            None => parts(&[&self.draft], range),
        };
        if parts.iter().all(|part| part.source.origin != Origin::Stream) {
            return Ok(parts);
        }
        Err(match self.stream {
            Stream::Lost(errno) => Unready::Failed(errno),
            Stream::Open => Unready::Settle(self.unused),
            Stream::None | Stream::Sealed => Unready::Later,
        })
    }

    /// Where a write at `start` goes. `stream_after`: the bytes that must have been written in order before a
    /// stream begins.
    pub fn target(&self, start: u64, streams: Streams, stream_after: u64) -> Result<Target, Unready> {
        self.prepare_change(start)?;
        let may_begin = match streams {
            Streams::None => false,
            Streams::OfNewContents => self.draft.is_new_in_order(),
            Streams::OfAnyRun => true,
        };
        match self.stream {
            _ if self.draft.pieces() >= PIECES_MAX => Err(Unready::Failed(Errno::NOSPC)),
            Stream::Open => Ok(Target::Stream),
            Stream::None
                if may_begin && self.sealed.is_none() && self.draft.run_before(start) >= stream_after =>
            {
                Ok(Target::NewStream)
            }
            _ => Ok(Target::Stage(self.stage)),
        }
    }

    /// Whether the size can be changed at once.
    pub fn prepare_resize(&self, size: u64) -> Result<(), Unready> {
        // Nothing is left of what was streamed if the file is emptied.
        if size == 0 { Ok(()) } else { self.prepare_change(size) }
    }

    /// Whether the file can be changed from `start` on. The writer of the stream cannot go back.
    pub fn prepare_change(&self, start: u64) -> Result<(), Unready> {
        match self.stream {
            Stream::Lost(errno) => Err(Unready::Failed(errno)),
            Stream::Open if self.is_stream_stale || self.is_stream_ended || start < self.streamed => {
                Err(Unready::Settle(self.unused))
            }
            Stream::None | Stream::Open | Stream::Sealed => Ok(()),
        }
    }

    pub fn write(&mut self, range: Range<u64>, target: Target, appends: bool) {
        let origin = match target {
            Target::Stage(stage) => {
                self.stages.insert(stage);
                Origin::Stage(stage)
            }
            Target::NewStream | Target::Stream => Origin::Stream,
        };
        let source = Source { origin, at: range.start };
        let end = range.end;
        self.draft.write(range, source, appends);
        if target == Target::NewStream {
            (self.stream, self.streamed, self.is_stream_stale) = (Stream::Open, 0, false);
            self.is_stream_ended = false;
        }
        if origin == Origin::Stream {
            self.draft.streamed(self.streamed..end);
            self.streamed = end;
        }
    }

    /// Returns whether the writer of the stream is not needed any more.
    pub fn resize(&mut self, size: u64) -> bool {
        self.draft.resize(size);
        let is_abandoned = size == 0 && self.has_stream();
        if is_abandoned {
            self.stream = Stream::None;
        }
        is_abandoned
    }

    /// Whether a range from `start` on can refer to another version. Returns a stage for a version that has
    /// none yet.
    pub fn prepare_borrow(&self, start: u64) -> Result<StageId, Unready> {
        self.target(start, Streams::None, 0).map(|_| self.unused)
    }

    /// Gives a range zeros, or the bytes of another version.
    pub fn refer(&mut self, range: Range<u64>, source: Source) {
        if let Origin::Version(stage) = source.origin {
            self.unused = self.unused.max(StageId(stage.0 + 1));
            self.stages.insert(stage);
        }
        self.draft.refer(range, source);
    }

    /// Returns a stage that is not forgotten unless a draft has used it.
    pub fn spare_stage(&mut self) -> StageId {
        self.unused.0 += 1;
        StageId(self.unused.0 - 1)
    }

    /// What was streamed is in this stage now.
    pub fn settle(&mut self, stage: StageId) {
        self.unused = StageId(stage.0 + 1);
        self.stages.insert(stage);
        self.draft.settle(stage);
        if let Some(sealed) = &mut self.sealed {
            sealed.draft.settle(stage);
        }
        self.stream = Stream::None;
    }

    pub fn lose_stream(&mut self, errno: Errno) {
        self.stream = Stream::Lost(errno);
    }

    /// From now on, changes go into a new draft.
    pub fn seal(&mut self) {
        self.copied = self.draft.size();
        let next = Draft::on(self.draft.size());
        let draft = std::mem::replace(&mut self.draft, next);
        self.sealed = Some(Sealed { draft, number: self.number, rebased: 0 });
        self.number += 1;
        if self.stream == Stream::Open {
            self.stream = Stream::Sealed;
        }
        self.new_stage();
    }

    /// How the sealed draft becomes a version; `None` if there is none.
    pub fn publication(&self) -> Option<Result<Publication, Unready>> {
        let draft = &self.sealed.as_ref()?.draft;
        let contents = self.contents(draft);
        let expected = self.base.map(|base| base.inode);
        Some(contents.map(|contents| Publication { contents, expected, only_grows: draft.only_grows() }))
    }

    fn contents(&self, draft: &Draft) -> Result<Contents, Unready> {
        let plan = |from| Plan::new(parts(&[draft], from..draft.size()));
        match self.stream {
            _ if !draft.uses_stream() => Ok(Contents::Plan(plan(0))),
            Stream::Lost(errno) => Err(Unready::Failed(errno)),
            _ if self.is_stream_stale => Err(Unready::Settle(self.unused)),
            _ => Ok(Contents::Stream(plan(self.streamed))),
        }
    }

    /// The sealed draft is this version now.
    pub fn published(&mut self, version: Version) {
        self.sealed = None;
        self.base = Some(version);
        if self.stream == Stream::Sealed {
            self.stream = Stream::None;
        }
        if self.draft.rebase(version.size) {
            self.new_stage();
        }
    }

    /// Applies the drafts to a version that was published elsewhere. Returns how often that has happened to
    /// the sealed one.
    pub fn rebase(&mut self, newest: Option<Version>) -> u32 {
        let Some(sealed) = &mut self.sealed else { return 0 };
        sealed.rebased += 1;
        let rebased = sealed.rebased;
        // The writer has got the rest of the file for the publication.
        self.is_stream_stale |= sealed.draft.size() != self.streamed;
        if let Some(newest) = newest {
            self.base = Some(newest);
            sealed.draft.rebase(newest.size);
            let size = sealed.draft.size();
            self.is_stream_stale |= size != self.streamed || !sealed.draft.begins_with_stream(self.streamed);
            if self.draft.rebase(size) {
                self.new_stage();
            }
        }
        rebased
    }

    /// A version that was published elsewhere while nothing was changed here. Returns whether it was taken.
    pub fn follow(&mut self, newest: Version) -> bool {
        let is_clean = self.sealed.is_none() && self.draft.is_blank();
        if is_clean {
            self.base = Some(newest);
            self.draft = Draft::on(newest.size);
        }
        is_clean
    }

    /// The sealed draft was not published: it is one with the newer one again.
    pub fn reopen(&mut self) {
        let Some(sealed) = self.sealed.take() else { return };
        let newer = std::mem::replace(&mut self.draft, Draft::on(0));
        self.is_stream_stale |= sealed.draft.size() != self.streamed || !newer.is_blank();
        self.is_stream_ended = true;
        self.draft = sealed.draft.then(newer);
        if self.stream == Stream::Sealed {
            self.stream = Stream::Open;
        }
    }

    pub fn has_stream(&self) -> bool {
        matches!(self.stream, Stream::Open | Stream::Lost(_))
    }

    /// The stage for a stream that no longer has the beginning of the draft, so that its writer cannot finish
    /// the file.
    pub fn stale_stream(&self) -> Option<StageId> {
        let is_stale = self.stream == Stream::Open && self.is_stream_stale && self.draft.uses_stream();
        is_stale.then_some(self.unused)
    }

    /// Forgets the draft. Returns what the file would have been, if that can be put together and has new
    /// bytes. `is_on_preview`: the version below has such bytes.
    pub fn discard(&mut self, is_on_preview: bool) -> Option<Contents> {
        let size = self.size_below();
        let draft = std::mem::replace(&mut self.draft, Draft::on(size));
        // On a sealed draft, it is not known yet what it changes.
        let contents = if self.sealed.is_none() && (draft.has_bytes() || is_on_preview) {
            self.contents(&draft).ok()
        } else {
            None
        };
        if self.stream != Stream::Sealed {
            self.stream = Stream::None;
        }
        contents
    }

    /// Stages in which no draft has anything any more.
    pub fn forgotten(&mut self) -> Vec<StageId> {
        let drafts = self.sealed.iter().map(|sealed| &sealed.draft).chain([&self.draft]);
        let used: BTreeSet<StageId> = drafts.flat_map(Draft::stages).collect();
        let forgotten = self.stages.difference(&used).copied().collect();
        self.stages = used;
        forgotten
    }
}
