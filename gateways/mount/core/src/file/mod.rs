//! State of a file that is open for writing: its changes, its open handles, and the decision of what to
//! publish when.
//!
//! [`FileCore`] makes these decisions without a clock, I/O or threads. One task of the I/O shell
//! (`gateways/mount/src/write/task.rs`) owns and drives it:
//!
//! 1. The task *queries* the core before it acts. [`FileCore::place`] says where the bytes of a write go,
//!    [`FileCore::read`] where the bytes of a range are, and [`FileCore::look`] what must be found out about
//!    a process that closes the file. Queries change nothing.
//! 2. The task acts: it stores bytes, or inspects `/proc`.
//! 3. The task *reports* what happened with [`FileCore::step`], and carries out the [`Output`]s in order. No
//!    other event is reported between a query and its report.
//!
//! If a query returns [`Unready::Settle`], the shell first turns the streamed data into a readable, unnamed
//! version, reports [`Event::Settled`], and repeats the query. [`Output::Publish`] is the only output that
//! runs concurrently with other events. It ends with [`Event::Published`], [`Event::Changed`],
//! [`Event::Refused`] or [`Event::StreamLost`].
//!
//! Reading order: [`draft`] (a patch on the underlying contents), [`publish`] (turning drafts into versions),
//! [`plan`] (the steps for that), [`handles`] (what a close means), [`pace`] and `preview` (what is published
//! before the file is closed), `waiters` (requests that wait for a version).
//!
//! This core maintains the invariants MT-1, 2, 4, 5 and 6 ([`crate`]).
//! `gateways/mount/core/tests/mount/file.rs` checks them.

pub mod draft;
mod events;
pub mod extents;
pub mod handles;
pub mod pace;
pub mod plan;
mod preview;
pub mod publish;
mod waiters;

use std::ops::Range;

use self::draft::{Origin, Part, Source, StageId};
pub use self::events::{Destination, Event, Newest, Output, WriteKind};
use self::handles::{CloseAction, Closer, Handles, KilledWriterGuard, Look, Opener, ReleaseOutcome};
use self::pace::{Shape, WritePatternTracker};
use self::plan::{Contents, Plan};
use self::preview::{PublicationDue, ReplacedContents};
use self::publish::{Layers, Streams, Target, Unready, Version};
use self::waiters::Waiters;
use crate::errno::Errno;
use crate::request::{HandleId, RequestId};

/// The largest size that a program can give a file, the same as on ext4. A version also lists its holes, so
/// `truncate` to an exabyte would take years, and the local staging disk does not support such offsets.
pub const FILE_BYTES_MAX: u64 = (16 << 40) - 4096;
/// A publication fails after it conflicts with versions from other mounts this many times in a row.
const REBASES_MAX: u32 = 32;

/// User-configured options for written files.
#[derive(Debug, Clone, Copy)]
pub struct Rules {
    /// Contents that are written in order are sent to the cluster after this many bytes ([`Streams`]).
    /// Shorter files are staged locally until they are closed.
    pub stream_after: u64,
    /// If set, a killed writer never leaves a partially written new file.
    pub whole_files: bool,
}

/// Whether the file still has its name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum FileNameState {
    Kept,
    /// The file was removed or replaced. Data written to it is dropped when the last program closes it.
    Removed,
    /// Another mount has removed or moved the file, or given its name to another file, which must not be
    /// overwritten.
    Taken,
}

/// The state of one file that is open for writing.
#[derive(Debug)]
pub struct FileCore {
    rules: Rules,
    layers: Layers,
    handles: Handles,
    pace: WritePatternTracker,
    waiters: Waiters,
    /// Requests to pause publishing, which are answered once no publication to the file's name is in
    /// progress.
    pausing: Vec<RequestId>,
    /// Number of name changes in progress.
    pauses: u32,
    name: FileNameState,
    /// Whether the creating program has not closed the file and nothing has been published yet, so that the
    /// name points to a placeholder.
    is_new: bool,
    /// Whether the file was created with `O_EXCL`, and no publication has confirmed yet that it has its name.
    is_claim_pending: bool,
    /// Whether the file was created without a name.
    was_unnamed: bool,
    due: PublicationDue,
    older: Option<ReplacedContents>,
    /// Whether [`Event::LockLost`] is waiting for the publication in progress to end.
    is_giving_up: bool,
    /// The error of the last refused publication, if nothing has changed since.
    refused: Option<Errno>,
    streams: Streams,
}

impl FileCore {
    /// Creates the state for an open file. `base` is the version that the name points to, or `None` for a
    /// file that this mount has created and not yet published.
    pub fn new(base: Option<Version>, rules: Rules) -> FileCore {
        let mut handles = Handles::default();
        if rules.whole_files && base.is_none_or(|base| base.size == 0) {
            handles.guard(KilledWriterGuard::WholeFile);
        }
        FileCore {
            rules,
            layers: Layers::new(base),
            handles,
            pace: WritePatternTracker::default(),
            waiters: Waiters::default(),
            pausing: Vec::new(),
            pauses: 0,
            name: FileNameState::Kept,
            is_new: false,
            is_claim_pending: false,
            was_unnamed: false,
            due: PublicationDue::Not,
            older: None,
            is_giving_up: false,
            refused: None,
            streams: Streams::OfNewContents,
        }
    }

    /// Creates the state for a file that has neither name nor version (`O_TMPFILE`). Nothing is published
    /// before [`Event::Named`].
    pub fn unnamed(rules: Rules) -> FileCore {
        FileCore { name: FileNameState::Removed, was_unnamed: true, ..FileCore::new(None, rules) }
    }

    /// Sets the conditions under which [`FileCore::place`] may ask to start streaming the file to the
    /// cluster.
    pub fn allow_streams(&mut self, streams: Streams) {
        self.streams = streams;
    }

    /// Returns the size as programs on this host see it.
    pub fn size(&self) -> u64 {
        self.layers.size()
    }

    /// Returns the last published version.
    pub fn version(&self) -> Option<Version> {
        self.layers.base()
    }

    pub fn is_named(&self) -> bool {
        self.name == FileNameState::Kept
    }

    /// Returns whether there are unpublished changes.
    pub fn is_changed(&self) -> bool {
        self.layers.is_changed() || self.layers.under_way().is_some()
    }

    /// Returns whether the program that created the file is still writing it, so that it has no first version
    /// yet.
    pub fn is_unfinished(&self) -> bool {
        self.is_new && self.layers.is_changed()
    }

    /// Returns whether changes made now would be discarded together with the changes made under a lost lock.
    pub fn is_giving_up(&self) -> bool {
        self.is_giving_up
    }

    /// Returns where the bytes of a write go. An append goes to the end of the file, regardless of the offset
    /// from the kernel.
    pub fn place(&self, offset: u64, length: u64, kind: WriteKind) -> Result<Destination, Unready> {
        let start = if kind == WriteKind::Append { self.size() } else { offset };
        let end = start.checked_add(length).filter(|&end| end <= FILE_BYTES_MAX);
        let end = end.ok_or(Unready::Failed(Errno::FBIG))?;
        let streams = if self.is_named() && self.pauses == 0 { self.streams } else { Streams::None };
        let target = self.layers.target(start, streams, self.rules.stream_after)?;
        Ok(Destination { range: start..end, target, kind })
    }

    /// Returns the locations of the bytes in `range`, clipped to the file size.
    pub fn read(&self, range: Range<u64>) -> Result<Vec<Part>, Unready> {
        self.layers.read(range)
    }

    /// Returns the data that a stream writer, which already has the first `from` bytes, must receive before a
    /// write at offset `to`. That offset may lie past the end of the file.
    pub fn gap(&self, from: u64, to: u64) -> Result<Plan, Unready> {
        let mut parts = self.read(from..to)?;
        if to > self.size() {
            parts.push(Part { range: self.size()..to, source: Source::ZEROS });
        }
        Ok(Plan::new(parts))
    }

    /// Checks whether the file can be resized immediately.
    pub fn prepare_resize(&self, size: u64) -> Result<(), Unready> {
        if size <= FILE_BYTES_MAX {
            self.layers.prepare_resize(size)
        } else {
            Err(Unready::Failed(Errno::FBIG))
        }
    }

    /// Checks whether a range can be zeroed immediately.
    pub fn prepare_hole(&self, range: &Range<u64>) -> Result<(), Unready> {
        if range.end <= FILE_BYTES_MAX {
            self.layers.prepare_change(range.start)
        } else {
            Err(Unready::Failed(Errno::FBIG))
        }
    }

    /// Checks whether a range can immediately be made to share another version's bytes. Returns the stage id
    /// to use for that version, if it does not have one yet.
    pub fn prepare_borrow(&self, range: &Range<u64>) -> Result<StageId, Unready> {
        self.prepare_hole(range)?;
        self.layers.prepare_borrow(range.start)
    }

    /// Returns whether a handle's pages come from a mapping that outlives its descriptors, so that no close
    /// will publish them.
    pub fn is_only_mapped(&self, handle: HandleId) -> bool {
        self.handles.is_closed(handle) && !self.handles.is_guarded() && self.is_named()
    }

    /// Returns whether any writable handle has not been released yet.
    pub fn has_writers(&self) -> bool {
        self.handles.have_writers()
    }

    /// Returns how and by which thread a handle was opened.
    pub fn opener(&self, handle: HandleId) -> Option<Opener> {
        self.handles.opener(handle)
    }

    /// Returns a handle that a thread has opened for writing and not used yet.
    pub fn just_opened_by(&self, thread: u32) -> Option<(HandleId, Opener)> {
        self.handles.just_opened_by(thread)
    }

    /// Returns what must be found out about a thread that closes a descriptor.
    pub fn look(&self, handle: HandleId, thread: u32) -> Look {
        // Redirected output starts with an empty file. The program that opened the file may already have
        // closed it, which published the empty file.
        let may_be_output = self.size() == 0 && self.handles.may_be_redirected(handle);
        if (self.is_changed() || may_be_output || self.has_preview()) && self.is_named() {
            self.handles.look(handle, thread)
        } else {
            Look::Nothing
        }
    }

    #[must_use]
    pub fn step(&mut self, event: Event) -> Vec<Output> {
        let mut outputs = Vec::new();
        self.apply(event, &mut outputs);
        // This loop terminates, because each iteration answers the requests that were waiting for the changes
        // that it tried to publish.
        while self.begin(&mut outputs) {}
        self.end_preview(&mut outputs);
        outputs
    }

    fn apply(&mut self, event: Event, outputs: &mut Vec<Output>) {
        match event {
            Event::Opened { handle, opener } => {
                self.handles.open(handle, opener);
                if opener.empties && self.layers.size_below() > 0 {
                    self.handles.guard(KilledWriterGuard::OlderContents);
                }
                if opener.creates {
                    // A new file's placeholder entry is not recorded in history, so even a file that stays
                    // empty needs a published version.
                    self.is_new = true;
                    self.is_claim_pending = opener.is_claim_pending;
                    self.layers.touch();
                }
            }
            Event::Wrote { handle, to, shape } => self.wrote(handle, to, shape, outputs),
            Event::Borrowed { handle, range, stage, at } => {
                self.refer(handle, range, Source { origin: Origin::Version(stage), at });
            }
            Event::Resized { handle, size } => self.resize(handle, size, outputs),
            Event::Zeroed { handle, range } => self.refer(handle, range, Source::ZEROS),
            Event::Flushed { request, handle, closer } => self.flush(request, handle, closer, outputs),
            Event::Synced { request } => self.sync(request, outputs),
            Event::HandedOver { request } => self.hand_over(request, outputs),
            Event::LockLost => self.is_giving_up = true,
            Event::Named { request } => {
                self.name = FileNameState::Kept;
                self.layers.touch();
                self.wait(request, true, outputs);
            }
            Event::Released { request, handle } => self.release(request, handle, outputs),
            Event::GaveUp { request } => self.waiters.give_up(request),
            Event::Delayed => {
                if let Some(number) = self.layers.under_way() {
                    self.waiters.delay(number);
                }
            }
            Event::CutOff => self.handles.cut_off(),
            Event::LogsDue { since, shares } => {
                let due = self.end_round();
                // A truncated file copies nothing from the previous version.
                if shares || self.handles.guard_older_contents() || self.layers.is_worth_a_copy(since) {
                    self.due = self.due.max(due);
                }
            }
            Event::Paused { request } => {
                self.pauses += 1;
                self.pausing.push(request);
            }
            Event::Resumed { is_named } => {
                self.pauses = self.pauses.saturating_sub(1);
                if !is_named {
                    self.lose_name(FileNameState::Removed, outputs);
                }
            }
            Event::Seen(version) => {
                let is_newer = self.version().is_some_and(|base| base != version);
                if is_newer && self.waiters.is_empty() && self.layers.follow(version) {
                    // If the file was created here, another mount has published its first version.
                    self.finish();
                    outputs.push(Output::Reread);
                }
            }
            Event::Published(version) => {
                if let Some(number) = self.layers.under_way() {
                    self.is_claim_pending = false;
                    self.layers.published(version);
                    self.waiters.answer(number, Ok(()), outputs);
                    self.forget(outputs);
                }
            }
            Event::Changed(newest) => self.handle_conflict(newest, outputs),
            Event::Refused(errno) => self.refuse(errno, outputs),
            Event::Settled(stage) => {
                self.layers.settle(stage);
                self.publish(outputs);
            }
            Event::StreamLost(errno) => {
                self.layers.lose_stream(errno);
                self.refuse(errno, outputs);
            }
        }
    }

    fn wrote(&mut self, handle: HandleId, to: Destination, shape: Shape, outputs: &mut Vec<Output>) {
        let appends = to.kind == WriteKind::Append;
        self.pace.wrote(to.range.end - to.range.start, shape, to.range.start == self.size());
        self.layers.write(to.range, to.target, appends);
        self.changed(Some(handle), true);
        match to.kind {
            WriteKind::Page => self.handles.page_changed(),
            WriteKind::AtOffset | WriteKind::Append => self.handles.wrote(handle, appends),
        }
        if to.target == Target::NewStream {
            self.forget(outputs);
        }
    }

    fn refer(&mut self, handle: HandleId, range: Range<u64>, source: Source) {
        if !range.is_empty() {
            self.pace.wrote(range.end - range.start, Shape::Bulk, range.start == self.size());
            self.layers.refer(range, source);
            self.changed(Some(handle), true);
        }
    }

    fn changed(&mut self, handle: Option<HandleId>, has_written: bool) {
        self.handles.changed(handle, has_written);
        self.refused = None;
    }

    fn resize(&mut self, handle: Option<HandleId>, size: u64, outputs: &mut Vec<Output>) {
        // Truncating an already empty file on open counts as a change, because a program is about to write
        // it.
        if size == self.size() && size > 0 {
            return;
        }
        if self.layers.resize(size) {
            outputs.push(Output::Abandon);
        }
        self.changed(handle, false);
        self.pace.patched();
        if size == 0 {
            self.pace = WritePatternTracker::default();
            self.forget(outputs);
        }
    }

    fn flush(
        &mut self,
        request: RequestId,
        handle: HandleId,
        closer: Option<Closer>,
        outputs: &mut Vec<Output>,
    ) {
        let close = match closer {
            Some(closer) => self.handles.close(handle, closer, self.size() == 0),
            None => self.handles.close_unseen(handle),
        };
        // Data written through this handle may be part of the publication in progress.
        let is_idle = self.layers.under_way().is_none() && self.handles.are_of_others(handle);
        let is_later = (close == CloseAction::Later || is_idle) && self.layers.is_changed();
        // Do not make an `exec` wait for the publication: on some kernels, that would block every `ps` on the
        // host.
        let is_in_exec = matches!(closer, Some(Closer::InExec { .. }));
        if (is_later || is_in_exec) && self.is_named() {
            return outputs.push(Output::Reply { request, result: Ok(()) });
        }
        if close == CloseAction::Publish {
            self.finish();
        }
        self.wait(request, true, outputs);
    }

    /// Records that a program is done with the file.
    fn finish(&mut self) {
        self.is_new = false;
        if !self.layers.is_changed() {
            self.handles.sealed();
        }
    }

    /// Answers a request once all earlier changes are published (MT-2). A file without a name has nothing to
    /// wait for. `is_heard` is set if a program receives the reply.
    fn wait(&mut self, request: RequestId, is_heard: bool, outputs: &mut Vec<Output>) {
        let number =
            if self.layers.is_changed() { Some(self.layers.number()) } else { self.layers.under_way() };
        let result = match (self.name, number) {
            (FileNameState::Kept, Some(number)) => return self.waiters.add(request, number, is_heard),
            _ => self.without_publication(),
        };
        outputs.push(Output::Reply { request, result });
    }

    fn sync(&mut self, request: RequestId, outputs: &mut Vec<Output>) {
        if self.has_preview() {
            self.finish();
        }
        self.wait(request, true, outputs);
    }

    fn hand_over(&mut self, request: RequestId, outputs: &mut Vec<Output>) {
        match self.layers.under_way() {
            _ if self.handles.want_publication() => self.sync(request, outputs),
            Some(number) => self.waiters.add(request, number, true),
            None => outputs.push(Output::Reply { request, result: Ok(()) }),
        }
    }

    /// Returns the result for a request that needs no publication. If another mount has removed or reused the
    /// file's name, the request fails, unless the file is and was empty. An empty file from `O_EXCL` fails
    /// too, because its program may rely on being the only one that has created the name.
    fn without_publication(&self) -> Result<(), Errno> {
        let has_bytes = self.size() > 0 || self.layers.size_below() > 0;
        let is_needed = has_bytes || self.is_claim_pending;
        if self.name == FileNameState::Taken && is_needed { Err(Errno::STALE) } else { Ok(()) }
    }

    fn release(&mut self, request: RequestId, handle: HandleId, outputs: &mut Vec<Output>) {
        let left = self.handles.release(handle);
        self.bury_if_name_taken(outputs);
        // If a request is waiting for these changes, they are published anyway.
        let is_awaited = self.waiters.want(self.layers.number());
        if left == ReleaseOutcome::PartialWrites && !is_awaited && self.is_named() {
            self.give_up(outputs);
            return if self.restore_older(outputs) {
                self.wait(request, false, outputs);
            } else {
                outputs.push(Output::Reply { request, result: Ok(()) });
            };
        }
        if left == ReleaseOutcome::Changes {
            self.finish();
        }
        if !self.layers.is_changed() || !self.is_named() {
            return self.wait(request, false, outputs);
        }
        match (left, self.refused) {
            (ReleaseOutcome::Nothing, _) => outputs.push(Output::Reply { request, result: Ok(()) }),
            // The close has already returned the error, and no writer is left that could fix it.
            (_, Some(errno)) if !is_awaited && !self.handles.have_writers() => {
                self.lose(errno, outputs);
                outputs.push(Output::Reply { request, result: Err(errno) });
            }
            _ => self.wait(request, false, outputs),
        }
    }

    /// Discards the partial writes of killed writers, in a file that is protected from such writes (guarded;
    /// MT-1).
    fn give_up(&mut self, outputs: &mut Vec<Output>) {
        if std::mem::take(&mut self.is_new) && self.pauses == 0 && self.version().is_some() {
            self.name = FileNameState::Removed;
            outputs.push(Output::Remove);
        }
        self.discard(true, outputs);
    }

    /// Reverts to the contents that are published or being published.
    fn discard(&mut self, is_buried: bool, outputs: &mut Vec<Output>) {
        if let Some(stage) = self.layers.stale_stream().filter(|_| is_buried) {
            self.layers.settle(stage);
            outputs.push(Output::SettleDiscarded(stage));
        }
        let had_stream = self.layers.has_stream();
        let contents = self.layers.discard(self.has_preview()).filter(|_| is_buried);
        let is_stream_buried = contents.as_ref().is_some_and(Contents::is_stream);
        outputs.extend(contents.map(Output::Bury));
        if had_stream && !is_stream_buried {
            outputs.push(Output::Abandon);
        }
        outputs.push(Output::Reread);
        self.handles.sealed();
        (self.refused, self.due) = (None, PublicationDue::Not);
        self.forget(outputs);
    }

    /// Starts the next publication if one is wanted. Returns whether it was refused immediately.
    fn begin(&mut self, outputs: &mut Vec<Output>) -> bool {
        if self.layers.under_way().is_some() {
            return false;
        }
        if std::mem::take(&mut self.is_giving_up) && self.layers.is_changed() {
            self.lose(Errno::STALE, outputs);
            self.waiters.answer(u64::MAX, Err(Errno::IO), outputs);
        }
        let pausing = self.pausing.drain(..);
        outputs.extend(pausing.map(|request| Output::Reply { request, result: Ok(()) }));
        let due = if self.waiters.is_empty() { self.due } else { PublicationDue::Final };
        if self.pauses > 0 || !self.is_named() || !self.layers.is_changed() || due == PublicationDue::Not {
            return false;
        }
        (self.due, self.is_new) = (PublicationDue::Not, false);
        match due {
            PublicationDue::Preview => self.keep_older(outputs),
            _ => self.handles.sealed(),
        }
        self.layers.seal();
        self.pace.sealed();
        self.publish(outputs);
        self.layers.under_way().is_none()
    }

    /// Publishes the changes that were frozen for publication (the sealed draft), if there are any.
    fn publish(&mut self, outputs: &mut Vec<Output>) {
        match self.layers.publication() {
            None => {}
            Some(Ok(publication)) => outputs.push(Output::Publish(publication)),
            Some(Err(Unready::Settle(stage))) => outputs.push(Output::Settle(stage)),
            Some(Err(Unready::Failed(errno))) => self.refuse(errno, outputs),
            Some(Err(Unready::Later)) => self.refuse(Errno::IO, outputs),
        }
    }

    /// Handles a publication that conflicted with another version.
    fn handle_conflict(&mut self, newest: Option<Newest>, outputs: &mut Vec<Output>) {
        let was_published = self.version().is_some();
        // The provisional version (preview) will now replace the other mount's version, so forget this
        // mount's older contents: they must not be restored over that version.
        outputs.extend(self.older.take().map(ReplacedContents::forget));
        match newest {
            _ if self.is_giving_up => return self.refuse(Errno::IO, outputs),
            // Another host has removed, moved or replaced the file. If it was moved, these changes must not
            // be dropped silently. A file that was never published is different: two hosts created it at the
            // same time, and their programs should see it as the same file.
            _ if was_published && newest.is_none_or(|newest| !newest.is_same_file) => {
                return self.lose_name(FileNameState::Taken, outputs);
            }
            // Programs were told that these changes were not stored, and another mount has saved the file
            // since.
            Some(_) if self.is_given_up() && !self.layers.only_append() => {
                return self.refuse(Errno::STALE, outputs);
            }
            _ => {}
        }
        if self.layers.rebase(newest.map(|newest| newest.version)) > REBASES_MAX {
            return self.refuse(Errno::IO, outputs);
        }
        outputs.push(Output::Reread);
        self.publish(outputs);
    }

    fn is_given_up(&self) -> bool {
        self.layers.under_way().is_some_and(|number| self.waiters.have_given_up(number))
    }

    fn refuse(&mut self, errno: Errno, outputs: &mut Vec<Output>) {
        let Some(number) = self.layers.under_way() else { return };
        self.layers.reopen();
        if !self.has_preview() {
            self.handles.reopened();
        }
        self.refused = Some(errno);
        self.waiters.answer(number, Err(errno), outputs);
        if self.was_unnamed && self.version().is_none() {
            self.refused = None;
            return self.lose_name(FileNameState::Removed, outputs);
        }
        if !self.handles.have_writers() && !self.is_giving_up {
            self.lose(errno, outputs);
            self.waiters.answer(u64::MAX, Err(errno), outputs);
        }
    }

    /// Discards refused changes when no program has the file open to save it again. The changes can be
    /// undeleted, unless the cluster is out of space.
    fn lose(&mut self, errno: Errno, outputs: &mut Vec<Output>) {
        outputs.push(Output::Lost(errno));
        self.discard(errno != Errno::NOSPC, outputs);
    }

    /// Stops all further publication, because the file has lost its name (MT-6). Programs that have the file
    /// open can keep using it.
    fn lose_name(&mut self, name: FileNameState, outputs: &mut Vec<Output>) {
        (self.name, self.due) = (name, PublicationDue::Not);
        self.layers.reopen();
        let result = self.without_publication();
        self.waiters.answer(u64::MAX, result, outputs);
        outputs.extend(result.err().map(Output::Lost));
        self.bury_if_name_taken(outputs);
    }

    /// Stores the changes as a deleted file, which can be undeleted, once the file has lost its name to
    /// another mount and has no writers left.
    fn bury_if_name_taken(&mut self, outputs: &mut Vec<Output>) {
        if self.name == FileNameState::Taken && self.layers.is_changed() && !self.handles.have_writers() {
            self.discard(true, outputs);
        }
    }

    /// Emits an output for each stage that is no longer needed.
    fn forget(&mut self, outputs: &mut Vec<Output>) {
        outputs.extend(self.layers.forgotten().into_iter().map(Output::Forget));
    }
}
