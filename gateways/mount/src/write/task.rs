//! The task that owns a file's core. The task handles requests one at a time, and executes the core's
//! outputs.

mod attributes;
mod background_publish;
mod commands;
mod contents;
mod quota;

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::{Arc, Weak};
use std::time::{Duration, SystemTime};

use async_task::FallibleTask;
use bytes::Bytes;
use eggs_client::{FileReader, MoreAttributes, NewAttributes, file_time};
use eggs_mount_core::attributes::{Attributes, UNPUBLISHED, Xattrs};
use eggs_mount_core::file::draft::StageId;
use eggs_mount_core::file::handles::{Closer, Look};
use eggs_mount_core::file::pace::ROUND;
use eggs_mount_core::file::publish::{Publication, Unready, Version};
use eggs_mount_core::file::{Event, FileCore, Output};
use eggs_mount_core::request::{NameInDir, Writable};
use eggs_mount_core::{Errno, HandleId, InodeInfo, NodeId, RequestId};
use eggs_proto::limits::HOLD;
use eggs_proto::{InodeId, Time};
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, MissedTickBehavior, interval_at, timeout};
use tracing::Instrument as _;

use self::background_publish::Timer;
use self::contents::BlockedWrites;
use self::quota::QuotaGrowth;
use super::file::{FileCommand, FileNameChange, HiddenVersionGuard, ReplyTo};
use super::upload::{UploadOutcome, UploadStream, VersionAttributes, VersionUpload};
use crate::backend::errors::errno;
use crate::dispatch::RunningMount;
use crate::eager;
use crate::write::closer::CloseQuery;
use crate::write::shared::{SharedWriteState, UploadProgress};
use crate::write::sources::{ContentSources, StoredVersion};

/// How long a killed program waits for its publication, so that whatever runs next finds the file. After
/// that, the publication continues in the background.
const KILLED_WRITER_TIMEOUT: Duration = Duration::from_secs(2);
/// A file that has been open for longer than this checks for attribute changes by other hosts, which costs
/// one read per publication.
const ATTRIBUTES_TRUSTED: Duration = Duration::from_secs(1);

/// Returns the current time by this host's clock, which is the clock that programs compare file times with.
fn now() -> Time {
    file_time(SystemTime::now())
}

/// Sends a reply, ignoring a requester that has stopped waiting.
fn reply<T>(answer: ReplyTo<T>, result: Result<T, Errno>) {
    let _ = answer.send(result);
}

/// A version that is being published.
struct Publishing {
    ended: FallibleTask<Option<UploadOutcome>>,
    is_stream: bool,
    began_at: Instant,
}

/// Waits for the publication to finish. Never completes if there is none.
async fn end_of(publication: &mut Option<Publishing>) -> Option<UploadOutcome> {
    match publication {
        Some(publishing) => (&mut publishing.ended).await.flatten(),
        None => std::future::pending().await,
    }
}

/// Waits for the pending future and clears it. Never completes if there is none.
async fn once<F: Future + Unpin>(pending: &mut Option<F>) -> F::Output {
    let Some(future) = pending else { return std::future::pending().await };
    let output = future.await;
    *pending = None;
    output
}

/// The task that owns the state machine (core) of one file that is open for writing.
pub(super) struct WritableFileTask {
    core: FileCore,
    node: NodeId,
    /// The handle that first opened the file for writing ([`Writable::first`]).
    first: HandleId,
    place: NameInDir,
    /// The attributes of the next version. The inode and size still describe the version that was opened.
    attributes: Attributes,
    xattrs: Xattrs,
    /// Whether some attributes will only be stored with the next version.
    has_unstored_attributes: bool,
    opened_at: Instant,
    /// The modification time before the file was emptied.
    older_mtime: Time,
    /// Whether the contents have changed since the last publication started.
    is_touched: bool,
    sources: ContentSources,
    stream: Option<UploadStream>,
    blocked: BlockedWrites,
    growth: QuotaGrowth,
    /// The withheld reply to the latest page written back from a memory mapping. The `pages_pause` timer
    /// decides when that page counts as the last one.
    last_page: Option<ReplyTo<()>>,
    pages_pause: Option<Timer>,
    publication: Option<Publishing>,
    /// When the last publication finished or, before that, when the task started.
    last_publication: Instant,
    /// Name changes in progress.
    pauses: FuturesUnordered<oneshot::Receiver<FileNameChange>>,
    answers: BTreeMap<RequestId, ReplyTo<()>>,
    asked: u64,
    /// Requests that wait for the end of the publication.
    later: Vec<FileCommand>,
    /// The state last reported to the names core, and whether the file had a name then.
    last_reported: Option<(InodeInfo, bool)>,
    must_reread: bool,
    /// Completes when the [`HiddenVersionGuard`] for the version that the file has switched to is dropped.
    hidden: Option<oneshot::Receiver<()>>,
    /// Whether the mount has ended, so that programs that still have the file open get errors.
    is_cut_off: bool,
    mount: Weak<RunningMount>,
    moved: UploadProgress,
    shared: Arc<SharedWriteState>,
}

impl WritableFileTask {
    pub fn new(
        mount: &Arc<RunningMount>,
        file: &Writable,
        place: NameInDir,
        reader: Option<FileReader>,
        moved: UploadProgress,
    ) -> WritableFileTask {
        let shared = &mount.writable.shared;
        let attributes = file.found.attributes;
        let version = Version { inode: attributes.inode, size: attributes.size };
        WritableFileTask {
            core: match version.inode {
                UNPUBLISHED => FileCore::unnamed(shared.rules),
                _ => FileCore::new(Some(version), shared.rules),
            },
            node: file.node,
            first: file.first,
            place,
            attributes,
            xattrs: file.found.xattrs.clone(),
            has_unstored_attributes: false,
            opened_at: Instant::now(),
            older_mtime: attributes.mtime,
            is_touched: false,
            sources: ContentSources::of(StoredVersion::published(shared, version.inode, reader)),
            stream: None,
            blocked: BlockedWrites::default(),
            growth: QuotaGrowth::new(&shared.client),
            last_page: None,
            pages_pause: None,
            publication: None,
            last_publication: Instant::now(),
            pauses: FuturesUnordered::new(),
            answers: BTreeMap::new(),
            asked: 0,
            later: Vec::new(),
            last_reported: None,
            must_reread: false,
            hidden: None,
            is_cut_off: false,
            mount: Arc::downgrade(mount),
            moved,
            shared: Arc::clone(shared),
        }
    }

    pub async fn run(mut self, mut requests: mpsc::Receiver<FileCommand>) {
        let mut round = None;
        let mut holds = interval_at(Instant::now() + HOLD / 2, HOLD / 2);
        holds.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            // Start the timer for publishing appended output at the first unpublished change.
            round = self.core.is_changed().then(|| round.unwrap_or_else(|| self.timer(ROUND)));
            tokio::select! {
                ended = end_of(&mut self.publication) => Box::pin(self.end_publication(ended)).await,
                Some(change) = self.pauses.next() => Box::pin(self.resume(change.ok())).await,
                shares = once(&mut self.pages_pause) => Box::pin(self.publish_pages(shares)).await,
                shares = once(&mut round) => {
                    let since = self.last_publication.elapsed();
                    Box::pin(self.step(Event::LogsDue { since, shares })).await;
                }
                _ = once(&mut self.hidden) => self.show(),
                room = self.blocked.stream() => Box::pin(self.unblock(room)).await,
                _ = holds.tick() => {
                    let lenders = self.stream.iter().flat_map(|stream| stream.lenders.keys().copied());
                    self.shared.tasks.spawn(self.sources.clone().hold(lenders.collect()));
                }
                request = requests.recv() => match request {
                    Some(request) => Box::pin(self.serve(request)).await,
                    None => break,
                },
            }
        }
        // The file is no longer open. Publish any changes left by handles that were never released.
        let request = self.next_request();
        Box::pin(self.step(Event::Synced { request })).await;
        while self.publication.is_some() {
            let ended = end_of(&mut self.publication).await;
            Box::pin(self.end_publication(ended)).await;
        }
    }

    fn next_request(&mut self) -> RequestId {
        self.asked += 1;
        RequestId(self.asked)
    }

    /// Registers a request that the core will reply to.
    fn expect(&mut self, answer: ReplyTo<()>) -> RequestId {
        let request = self.next_request();
        self.answers.insert(request, answer);
        request
    }

    /// Reports an event to the core, and executes the resulting outputs.
    async fn step(&mut self, event: Event) {
        let mut outputs = VecDeque::from(self.report(event));
        while let Some(output) = outputs.pop_front() {
            if let Some(event) = self.act(output).await {
                outputs.extend(self.report(event));
            }
        }
    }

    /// Passes an event to the core and updates the mount's view. The mount must know a request's result
    /// before the kernel gets the reply.
    fn report(&mut self, event: Event) -> Vec<Output> {
        let outputs = self.core.step(event);
        self.must_reread |= outputs.contains(&Output::Reread);
        if outputs.iter().any(|output| matches!(output, Output::Bury(_))) {
            // Record the changes as lost now, until they are saved as a deleted file. The file's name is
            // removed first, and a mount that is shutting down does not wait for that while the cluster is
            // unreachable.
            self.shared.lose(&self.place);
        }
        self.shrink_claim();
        self.show();
        outputs
    }

    fn version(&self) -> InodeId {
        self.core.version().map_or(self.sources.base.inode, |version| version.inode)
    }

    /// Adopts the core's version and size, and notifies the names core if anything has changed.
    fn show(&mut self) {
        let version = self.version();
        if version != self.sources.base.inode {
            self.sources.base = Arc::new(StoredVersion::published(&self.shared, version, None));
        }
        if self.hidden.is_some() && !self.core.is_changed() {
            return;
        }
        self.hidden = None;
        let size = self.core.size();
        let data_bytes = self.attributes.data_bytes.min(size);
        let attributes = Attributes { inode: version, size, data_bytes, ..self.attributes };
        let found = InodeInfo { attributes, xattrs: self.xattrs.clone() };
        let state = (found, self.core.is_named());
        let must_reread = std::mem::take(&mut self.must_reread);
        if must_reread || self.last_reported.as_ref() != Some(&state) {
            if let Some(mount) = self.mount.upgrade() {
                let (node, first, (found, is_named)) = (self.node, self.first, state.clone());
                mount.report(eggs_mount_core::Event::Written { node, first, found, is_named, must_reread });
            }
            self.last_reported = Some(state);
        }
    }

    /// Executes an output, and returns the resulting event if the core needs it.
    async fn act(&mut self, output: Output) -> Option<Event> {
        match output {
            Output::Reply { request, result } => {
                if let Some(answer) = self.answers.remove(&request) {
                    reply(answer, result);
                }
            }
            Output::Publish(publication) => self.publish(publication),
            Output::Settle(stage) => return Some(self.settle(stage).await),
            Output::SettleDiscarded(stage) => _ = self.settle(stage).await,
            Output::Remove => self.remove().await,
            Output::Bury(contents) => {
                let stream = if contents.is_stream() { self.stream.take() } else { None };
                let directory = self.directory_path();
                self.shared.tasks.spawn(Box::pin(self.upload().bury_all(contents, stream, directory)));
            }
            Output::Keep(stage) => _ = self.sources.versions.insert(stage, Arc::clone(&self.sources.base)),
            Output::Backdate => self.attributes.mtime = self.older_mtime,
            Output::Abandon => self.stream = None,
            Output::Forget(stage) => {
                self.sources.stages.remove(&stage);
                self.sources.versions.remove(&stage);
            }
            // `report` has already handled this output.
            Output::Reread => {}
            Output::Lost(errno) => {
                let file = String::from_utf8_lossy(&self.place.name);
                tracing::error!(%file, errno = errno.0, "changes will not be published");
                self.shared.lose(&self.place);
            }
        }
        None
    }

    /// Returns the cluster path of the file's directory, with a trailing slash.
    fn directory_path(&self) -> String {
        let Some(mount) = self.mount.upgrade() else { return String::new() };
        let below = mount.names().path_at(&NameInDir { name: Bytes::new(), ..self.place });
        mount.cluster.path_of(&below)
    }

    /// Captures the inputs for uploading a new version that starts now.
    fn upload(&self) -> VersionUpload {
        let &Attributes { mode, uid, gid, mtime, atime, born_at, identity, .. } = &self.attributes;
        // Pass the birth time explicitly if the file comes from another shard, because the directory's shard
        // does not know it.
        let is_known = self.sources.base.inode.shard() == self.place.directory.shard();
        let more = MoreAttributes {
            atime: Some(atime),
            born_at: (!is_known).then_some(born_at),
            xattrs: self.xattrs.clone(),
            identity,
        };
        let new = NewAttributes { mode, uid, gid, mtime: Some(mtime.0) };
        VersionUpload {
            shared: Arc::clone(&self.shared),
            place: self.place.clone(),
            anchored: self.mount.upgrade().and_then(|mount| mount.names().anchored(self.node)),
            given: VersionAttributes { new, more },
            inherits: !self.has_unstored_attributes && self.opened_at.elapsed() > ATTRIBUTES_TRUSTED,
            sources: self.sources.clone(),
            moved: self.moved.clone(),
        }
    }

    fn publish(&mut self, publication: Publication) {
        let is_stream = publication.contents.is_stream();
        let stream = if is_stream { self.stream.take() } else { None };
        let publishing = self.upload().publish(publication, stream).in_current_span();
        let ended = eager::spawn((&self.shared.tasks, &Handle::current()), publishing).fallible();
        self.publication = Some(Publishing { ended, is_stream, began_at: Instant::now() });
        self.is_touched = false;
    }

    async fn end_publication(&mut self, ended: Option<UploadOutcome>) {
        let Some(Publishing { is_stream, began_at, .. }) = self.publication.take() else { return };
        let UploadOutcome { event, published_at, stream, reader, inherited } = ended.unwrap_or_else(|| {
            tracing::error!("a publication ended early");
            UploadOutcome::with(if is_stream {
                Event::StreamLost(Errno::IO)
            } else {
                Event::Refused(Errno::IO)
            })
        });
        let outcome = match event {
            Event::Published(_) => "published",
            Event::Changed(_) => "conflict",
            _ => "failed",
        };
        metrics::histogram!("eggs_mount_publication_seconds", "outcome" => outcome)
            .record(began_at.elapsed());
        if is_stream {
            self.stream = stream;
        }
        self.last_publication = Instant::now();
        if matches!(event, Event::Changed(_)) {
            // The publication conflicted with another version, whose holes are not known.
            self.attributes.data_bytes = u64::MAX;
            self.note_gone().await;
        }
        if let Some(published_at) = published_at.filter(|_| !self.is_touched) {
            // Use the change time that the cluster will report from now on.
            self.attributes.changed_at = published_at;
        }
        self.has_unstored_attributes &= !matches!(event, Event::Published(_));
        if let Some(VersionAttributes { new: NewAttributes { mode, uid, gid, .. }, more }) = inherited {
            (self.attributes, self.xattrs) = (Attributes { mode, uid, gid, ..self.attributes }, more.xattrs);
        }
        if let Event::Published(version) = &event {
            self.take_base(version.inode, reader);
        }
        self.step(event).await;
        for request in std::mem::take(&mut self.later) {
            self.serve(request).await;
        }
    }

    /// Makes a newly published version the base for further changes.
    fn take_base(&mut self, version: InodeId, reader: Option<FileReader>) {
        let counted = reader.as_ref().map(|reader| reader.size() - reader.metadata().hole_bytes());
        let base = StoredVersion::published(&self.shared, version, reader);
        if let Some(data_bytes) = counted.or(base.data_bytes()).filter(|_| !self.is_touched) {
            self.attributes.data_bytes = data_bytes;
        }
        self.sources.base = Arc::new(base);
    }

    /// Notifies the core of requests that already failed with a timeout while they waited here
    /// ([`super::file::WritableFile`]).
    async fn note_gone(&mut self) {
        let gone = self.answers.iter().filter(|(_, answer)| answer.is_closed());
        let gone: Vec<RequestId> = gone.map(|(&request, _)| request).collect();
        for request in gone {
            self.answers.remove(&request);
            self.step(Event::GaveUp { request }).await;
        }
    }

    /// Turns the streamed data into an unnamed version, so that it can be read.
    async fn settle(&mut self, stage: StageId) -> Event {
        let Some(mut stream) = self.stream.take() else { return Event::StreamLost(Errno::IO) };
        match self.upload().park(&mut stream).await {
            Ok(settled) => {
                self.sources.versions.insert(stage, Arc::new(settled));
                Event::Settled(stage)
            }
            Err(error) => {
                let file = String::from_utf8_lossy(&self.place.name);
                tracing::error!(%file, %error, "written data is lost");
                Event::StreamLost(errno(&error))
            }
        }
    }

    /// Queries the core, first turning the streamed data into a readable version if the core requires that.
    /// Returns `None` if the query must wait for the publication in progress.
    async fn try_ask<T>(
        &mut self,
        question: impl Fn(&FileCore) -> Result<T, Unready>,
    ) -> Result<Option<T>, Errno> {
        loop {
            let stage = match question(&self.core) {
                Ok(answer) => return Ok(Some(answer)),
                Err(Unready::Later) => return Ok(None),
                Err(Unready::Failed(errno)) => return Err(errno),
                Err(Unready::Settle(stage)) => stage,
            };
            let event = self.settle(stage).await;
            self.step(event).await;
        }
    }

    /// Works like [`WritableFileTask::try_ask`], for changes. Only reads ever have to wait.
    async fn ask<T>(&mut self, question: impl Fn(&FileCore) -> Result<T, Unready>) -> Result<T, Errno> {
        self.try_ask(question).await?.ok_or(Errno::BUSY)
    }

    async fn read(&mut self, range: Range<u64>, answer: ReplyTo<Bytes>) {
        let parts = match self.try_ask(|core| core.read(range.clone())).await {
            Ok(Some(parts)) => parts,
            Ok(None) => return self.later.push(FileCommand::Read { range, answer }),
            Err(errno) => return reply(answer, Err(errno)),
        };
        let sources = self.sources.clone();
        let file = self.place.name.clone();
        let shared = Arc::clone(&self.shared);
        // Read in a separate task, so that other requests do not wait for the cluster.
        self.shared.tasks.spawn(async move {
            let read = sources.read(&parts, &shared.recent).await.map_err(|error| {
                tracing::warn!(file = %String::from_utf8_lossy(&file), %error, "read failed");
                error.errno()
            });
            reply(answer, read);
        });
    }

    /// Records that the contents are changing now.
    fn touch(&mut self) {
        let now = now();
        (self.attributes.mtime, self.attributes.changed_at) = (now, now);
        self.is_touched = true;
    }

    async fn close(&mut self, handle: HandleId, thread: u32, mut answer: ReplyTo<()>) {
        let look = self.core.look(handle, thread);
        let closer = match look {
            Look::Nothing => None,
            Look::Process | Look::Descriptors => {
                let closers = &self.shared.closers;
                let opener = self.core.opener(handle);
                let opener = opener.map_or(0, |opener| opener.thread);
                let question = CloseQuery { thread, opener, file: self.node.0, look };
                Some(if !self.core.is_changed() && closers.lives(thread) {
                    // There is nothing to publish. The result is only used to classify later closes, so reply
                    // without waiting for it.
                    reply(std::mem::replace(&mut answer, oneshot::channel().0), Ok(()));
                    closers.look_back(question).await
                } else {
                    closers.look(question).await
                })
            }
        };
        if matches!(closer, Some(Closer::Exiting { signal: 1.., .. })) {
            let (inner, answered) = oneshot::channel();
            let outer = std::mem::replace(&mut answer, inner);
            self.shared.tasks.spawn(async move {
                let answered = timeout(KILLED_WRITER_TIMEOUT, answered).await;
                reply(outer, answered.ok().and_then(Result::ok).unwrap_or(Ok(())));
            });
        }
        let request = self.expect(answer);
        self.step(Event::Flushed { request, handle, closer }).await;
    }

    /// Switches to the version `to`, which another mount has published, if the file is still at the version
    /// `from` that `to` replaced.
    async fn follow(&mut self, from: InodeId, to: InodeInfo) -> Option<HiddenVersionGuard> {
        let inode = to.attributes.inode;
        let size = to.attributes.size;
        if self.version() == from {
            let (sender, hidden) = oneshot::channel();
            self.hidden = Some(hidden);
            self.step(Event::Seen(Version { inode, size })).await;
            if self.version() == inode {
                (self.attributes, self.xattrs) = (to.attributes, to.xattrs);
                return Some(HiddenVersionGuard { _until_dropped: sender });
            }
        }
        self.reveal();
        None
    }

    fn reveal(&mut self) {
        self.hidden = None;
        self.show();
    }

    /// Resumes after a name change. `None` means that the change did not happen.
    async fn resume(&mut self, change: Option<FileNameChange>) {
        let is_named = !matches!(change, Some(FileNameChange::Removed));
        if let Some(FileNameChange::Renamed(place)) = change {
            // A stream writer cannot move to another name, so turn the streamed data into an unnamed version
            // first.
            if let Err(errno) = self.ask(|core| core.prepare_hole(&(0..0))).await {
                tracing::debug!(errno = errno.0, "renamed a file whose streaming upload has failed");
            }
            self.place = place;
        }
        self.step(Event::Resumed { is_named }).await;
    }

    /// Removes an empty file whose program was killed before it had written it.
    async fn remove(&mut self) {
        let directory = self.shared.client.names_in(self.place.directory, "");
        let removed = async { directory?.unlink_expected(&self.place.name, self.sources.base.inode).await };
        if let Err(error) = removed.await {
            let file = String::from_utf8_lossy(&self.place.name);
            tracing::warn!(%file, %error, "cannot remove the empty file left by a killed writer");
        }
        // A program may have looked up the name in the meantime.
        self.must_reread = true;
        self.show();
    }
}
