//! Turns drafts into versions, one at a time (MT-4).
//!
//! A publication *seals* the draft. Later writes go into a new draft on top, so a file can be published while
//! it is still being written. Once the version exists, it becomes the base of the new draft. If another mount
//! has published the file in the meantime, both drafts are rebased onto that version and the sealed one is
//! retried. If the publication is refused, the two drafts are merged again, and nothing is lost.

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;

use eggs_proto::InodeId;

use super::draft::{Draft, Origin, Part, Source, StageId, parts};
use super::plan::{Contents, Plan};
use crate::errno::Errno;

/// Limits on republishing a slowly growing log: the average copy rate and, below, the minimum interval. If
/// versions cannot share data, each publication copies the whole log, and the previous version takes up space
/// for as long as history is kept.
const LOG_BYTES_PER_SECOND: u64 = 16 << 10;
const LOGS_EVERY_MIN: Duration = Duration::from_secs(60);

/// Maximum number of separate written ranges (pieces) in one draft. Beyond this, further writes fail as if
/// the staging directory were full.
const PIECES_MAX: usize = 1 << 20;

/// A version of a file that is stored in the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Version {
    pub inode: InodeId,
    pub size: u64,
}

/// A version to create.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Publication {
    pub contents: Contents,
    /// The inode that the name must point to, or `None` if the name must not exist.
    pub expected: Option<InodeId>,
    /// Whether the expected version is a prefix of the new one, so that readers on other hosts may switch to
    /// the new one (MT-17).
    pub only_grows: bool,
}

/// Where the bytes of a write go.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Target {
    /// The bytes go to this staging file, at the same offset as in the file.
    Stage(StageId),
    /// The bytes go to a new stream writer, which first receives the file's contents up to the write's
    /// offset. Any gap between the end of the file and that offset is zeros.
    NewStream,
    /// The bytes go to the existing stream writer, which first receives the data between its current position
    /// and the write's offset.
    Stream,
}

/// Conditions under which a file may start to be streamed to the cluster. Each stream uses a lot of memory,
/// and a write or read in the part that was already streamed makes all that data a wasted copy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Streams {
    None,
    /// Stream only if nothing of an older version is left and all writes were sequential.
    OfNewContents,
    /// Stream even if only the latest writes were sequential, and even if a version must be copied first.
    /// Used when staging runs out of space.
    OfAnyRun,
}

/// The reason why an operation cannot be done immediately.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Unready {
    /// The streamed data must first be moved into this stage ([`super::Event::Settled`]).
    Settle(StageId),
    /// The bytes are being published. Retry when the publication has ended.
    Later,
    /// The operation fails with this error.
    Failed(Errno),
}

/// State of the stream, which sends the start of the file to the cluster while it is being written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum StreamWriterState {
    None,
    /// The streamed data belongs to the current draft.
    Open,
    /// The streamed data belongs to the draft that is being published (the sealed draft).
    Sealed,
    /// The writer has failed, and the data handed to it is lost.
    Lost(Errno),
}

#[derive(Debug)]
struct Sealed {
    draft: Draft,
    number: u64,
    /// Number of times the draft was rebased after a conflict with another version.
    rebased: u32,
}

/// The published version of a file, and the unpublished changes (drafts) on top of it.
#[derive(Debug)]
pub(crate) struct Layers {
    base: Option<Version>,
    sealed: Option<Sealed>,
    draft: Draft,
    /// Number of the publication that the current draft will be part of.
    number: u64,
    stream: StreamWriterState,
    /// Number of bytes handed to the stream writer.
    streamed: u64,
    /// Whether the streamed bytes no longer match the start of the file. If so, the stream cannot be
    /// published, and can only be turned into a readable, unnamed version (settled).
    is_stream_stale: bool,
    /// Whether the stream's publication was refused. The writer can retry it, but accepts no more bytes.
    is_stream_ended: bool,
    /// The staging file (stage) that receives the draft's writes. Only in this stage is every byte at the
    /// same offset as in the file.
    stage: StageId,
    unused: StageId,
    /// Stages that may contain data.
    stages: BTreeSet<StageId>,
    /// File size at the start of the last publication.
    copied: u64,
}

impl Layers {
    /// Creates the layers for a file that has a version, or for a newly created file if `base` is `None`.
    pub fn new(base: Option<Version>) -> Layers {
        Layers {
            base,
            sealed: None,
            draft: base.map_or_else(Draft::of_new_file, |base| Draft::on(base.size)),
            number: 1,
            stream: StreamWriterState::None,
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

    /// Returns the size of the contents underneath the current draft.
    pub fn size_below(&self) -> u64 {
        let base = self.base.map_or(0, |base| base.size);
        self.sealed.as_ref().map_or(base, |sealed| sealed.draft.size())
    }

    /// Marks the draft as needing a version, even if nothing is written.
    pub fn touch(&mut self) {
        self.draft.touch();
    }

    /// Returns whether there are changes that are not part of any publication yet.
    pub fn is_changed(&self) -> bool {
        self.draft.is_changed()
    }

    /// Returns the number of the publication that the draft will be part of.
    pub fn number(&self) -> u64 {
        self.number
    }

    /// Returns the number of the publication in progress.
    pub fn under_way(&self) -> Option<u64> {
        self.sealed.as_ref().map(|sealed| sealed.number)
    }

    /// Returns whether all unpublished changes are appends, which remove nothing from any version.
    pub fn only_append(&self) -> bool {
        self.draft.only_appends() && self.sealed.as_ref().is_none_or(|sealed| sealed.draft.only_appends())
    }

    /// Returns whether a log file should be republished as a full copy: either it has grown by a quarter, or
    /// enough time has passed for its size. `since` is the time since the last copy.
    pub fn is_worth_a_copy(&self, since: Duration) -> bool {
        let has_grown = self.size().saturating_sub(self.copied) >= self.copied / 4;
        let pause = Duration::from_secs(self.size() / LOG_BYTES_PER_SECOND);
        has_grown || since >= pause.max(LOGS_EVERY_MIN)
    }

    fn new_stage(&mut self) {
        self.stage = self.unused;
        self.unused.0 += 1;
    }

    /// Returns the locations of the bytes in `range`, clipped to the file size.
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
            StreamWriterState::Lost(errno) => Unready::Failed(errno),
            StreamWriterState::Open => Unready::Settle(self.unused),
            StreamWriterState::None | StreamWriterState::Sealed => Unready::Later,
        })
    }

    /// Returns where a write at `start` goes. `stream_after` is the number of bytes that must be written
    /// sequentially before a stream starts.
    pub fn target(&self, start: u64, streams: Streams, stream_after: u64) -> Result<Target, Unready> {
        self.prepare_change(start)?;
        let may_begin = match streams {
            Streams::None => false,
            Streams::OfNewContents => self.draft.is_new_in_order(),
            Streams::OfAnyRun => true,
        };
        match self.stream {
            _ if self.draft.pieces() >= PIECES_MAX => Err(Unready::Failed(Errno::NOSPC)),
            StreamWriterState::Open => Ok(Target::Stream),
            StreamWriterState::None
                if may_begin && self.sealed.is_none() && self.draft.run_before(start) >= stream_after =>
            {
                Ok(Target::NewStream)
            }
            _ => Ok(Target::Stage(self.stage)),
        }
    }

    /// Checks whether the file can be resized immediately.
    pub fn prepare_resize(&self, size: u64) -> Result<(), Unready> {
        // Truncating to zero discards all streamed data, so the stream's state does not matter.
        if size == 0 { Ok(()) } else { self.prepare_change(size) }
    }

    /// Checks whether the file can be changed from `start` on. The stream writer cannot seek backwards.
    pub fn prepare_change(&self, start: u64) -> Result<(), Unready> {
        match self.stream {
            StreamWriterState::Lost(errno) => Err(Unready::Failed(errno)),
            StreamWriterState::Open
                if self.is_stream_stale || self.is_stream_ended || start < self.streamed =>
            {
                Err(Unready::Settle(self.unused))
            }
            StreamWriterState::None | StreamWriterState::Open | StreamWriterState::Sealed => Ok(()),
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
            (self.stream, self.streamed, self.is_stream_stale) = (StreamWriterState::Open, 0, false);
            self.is_stream_ended = false;
        }
        if origin == Origin::Stream {
            self.draft.streamed(self.streamed..end);
            self.streamed = end;
        }
    }

    /// Resizes the draft. Returns whether the stream writer is no longer needed.
    pub fn resize(&mut self, size: u64) -> bool {
        self.draft.resize(size);
        let is_abandoned = size == 0 && self.has_stream();
        if is_abandoned {
            self.stream = StreamWriterState::None;
        }
        is_abandoned
    }

    /// Checks whether a range from `start` on can share the bytes of another version. Returns the stage id to
    /// use for that version, if it does not have one yet.
    pub fn prepare_borrow(&self, start: u64) -> Result<StageId, Unready> {
        self.target(start, Streams::None, 0).map(|_| self.unused)
    }

    /// Points a range at zeros or at the bytes of another version.
    pub fn refer(&mut self, range: Range<u64>, source: Source) {
        if let Origin::Version(stage) = source.origin {
            self.unused = self.unused.max(StageId(stage.0 + 1));
            self.stages.insert(stage);
        }
        self.draft.refer(range, source);
    }

    /// Allocates a stage that is not freed automatically unless a draft has used it.
    pub fn spare_stage(&mut self) -> StageId {
        self.unused.0 += 1;
        StageId(self.unused.0 - 1)
    }

    /// Records that the streamed data is now in this stage.
    pub fn settle(&mut self, stage: StageId) {
        self.unused = StageId(stage.0 + 1);
        self.stages.insert(stage);
        self.draft.settle(stage);
        if let Some(sealed) = &mut self.sealed {
            sealed.draft.settle(stage);
        }
        self.stream = StreamWriterState::None;
    }

    pub fn lose_stream(&mut self, errno: Errno) {
        self.stream = StreamWriterState::Lost(errno);
    }

    /// Freezes the current draft for publication. Later changes go into a new draft.
    pub fn seal(&mut self) {
        self.copied = self.draft.size();
        let next = Draft::on(self.draft.size());
        let draft = std::mem::replace(&mut self.draft, next);
        self.sealed = Some(Sealed { draft, number: self.number, rebased: 0 });
        self.number += 1;
        if self.stream == StreamWriterState::Open {
            self.stream = StreamWriterState::Sealed;
        }
        self.new_stage();
    }

    /// Returns the publication for the sealed draft, or `None` if no draft is sealed.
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
            StreamWriterState::Lost(errno) => Err(Unready::Failed(errno)),
            _ if self.is_stream_stale => Err(Unready::Settle(self.unused)),
            _ => Ok(Contents::Stream(plan(self.streamed))),
        }
    }

    /// Records that the sealed draft was published as `version`.
    pub fn published(&mut self, version: Version) {
        self.sealed = None;
        self.base = Some(version);
        if self.stream == StreamWriterState::Sealed {
            self.stream = StreamWriterState::None;
        }
        if self.draft.rebase(version.size) {
            self.new_stage();
        }
    }

    /// Rebases the drafts onto a version that was published elsewhere. Returns how many times the sealed
    /// draft has been rebased.
    pub fn rebase(&mut self, newest: Option<Version>) -> u32 {
        let Some(sealed) = &mut self.sealed else { return 0 };
        sealed.rebased += 1;
        let rebased = sealed.rebased;
        // The attempted publication gave the rest of the file to the stream writer, so the stream is stale if
        // there was any such rest.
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

    /// Switches to a version that was published elsewhere, if there are no local changes. Returns whether it
    /// switched.
    pub fn follow(&mut self, newest: Version) -> bool {
        let is_clean = self.sealed.is_none() && self.draft.is_blank();
        if is_clean {
            self.base = Some(newest);
            self.draft = Draft::on(newest.size);
        }
        is_clean
    }

    /// Merges the draft whose publication failed (the sealed draft) with the newer draft.
    pub fn reopen(&mut self) {
        let Some(sealed) = self.sealed.take() else { return };
        let newer = std::mem::replace(&mut self.draft, Draft::on(0));
        self.is_stream_stale |= sealed.draft.size() != self.streamed || !newer.is_blank();
        self.is_stream_ended = true;
        self.draft = sealed.draft.then(newer);
        if self.stream == StreamWriterState::Sealed {
            self.stream = StreamWriterState::Open;
        }
    }

    pub fn has_stream(&self) -> bool {
        matches!(self.stream, StreamWriterState::Open | StreamWriterState::Lost(_))
    }

    /// Returns the stage into which the streamed data must be moved, if that data no longer matches the start
    /// of the draft and the stream writer therefore cannot finish the file.
    pub fn stale_stream(&self) -> Option<StageId> {
        let is_stale =
            self.stream == StreamWriterState::Open && self.is_stream_stale && self.draft.uses_stream();
        is_stale.then_some(self.unused)
    }

    /// Discards the draft. Returns the contents that the file would have had, if they can be assembled and
    /// include new bytes. `is_on_preview` is set if the underlying version is provisional (a preview), and so
    /// has new bytes itself.
    pub fn discard(&mut self, is_on_preview: bool) -> Option<Contents> {
        let size = self.size_below();
        let draft = std::mem::replace(&mut self.draft, Draft::on(size));
        // While an earlier draft is being published (is sealed), the version that this draft applies to is
        // not known yet.
        let contents = if self.sealed.is_none() && (draft.has_bytes() || is_on_preview) {
            self.contents(&draft).ok()
        } else {
            None
        };
        if self.stream != StreamWriterState::Sealed {
            self.stream = StreamWriterState::None;
        }
        contents
    }

    /// Removes and returns the stages that no draft uses any more.
    pub fn forgotten(&mut self) -> Vec<StageId> {
        let drafts = self.sealed.iter().map(|sealed| &sealed.draft).chain([&self.draft]);
        let used: BTreeSet<StageId> = drafts.flat_map(Draft::stages).collect();
        let forgotten = self.stages.difference(&used).copied().collect();
        self.stages = used;
        forgotten
    }
}
