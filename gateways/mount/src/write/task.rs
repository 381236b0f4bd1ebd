//! The task that owns the core of a file: takes requests one after the other, and carries out what the core
//! says.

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
use self::contents::Blocked;
use self::quota::Growth;
use super::file::{Command, Hidden, NameChange, ReplyTo};
use super::upload::{Stream, Upload, UploadOutcome, VersionAttributes};
use crate::backend::errors::errno;
use crate::dispatch::Mount;
use crate::eager;
use crate::write::closer::CloseQuery;
use crate::write::shared::{Activity, Shared};
use crate::write::sources::{Sources, StoredVersion};

/// A killed program waits this long for its publication, so that what runs after it finds the file. Then that
/// goes on without it.
const KILLED_WAITS: Duration = Duration::from_secs(2);
/// A file that is open for longer looks for changes of its attributes by other hosts. That costs each
/// publication a read.
const ATTRIBUTES_TRUSTED: Duration = Duration::from_secs(1);

/// Now, by the clock of this host: programs compare it with that.
fn now() -> Time {
    file_time(SystemTime::now())
}

/// Whoever asked may have stopped waiting.
fn reply<T>(answer: ReplyTo<T>, result: Result<T, Errno>) {
    let _ = answer.send(result);
}

/// A version that is being published.
struct Publishing {
    ended: FallibleTask<Option<UploadOutcome>>,
    is_stream: bool,
    began_at: Instant,
}

/// Waits for ever if nothing is being published.
async fn end_of(publication: &mut Option<Publishing>) -> Option<UploadOutcome> {
    match publication {
        Some(publishing) => (&mut publishing.ended).await.flatten(),
        None => std::future::pending().await,
    }
}

/// Waits for ever if there is nothing to wait for.
async fn once<F: Future + Unpin>(pending: &mut Option<F>) -> F::Output {
    let Some(future) = pending else { return std::future::pending().await };
    let output = future.await;
    *pending = None;
    output
}

/// The owner of a file core.
pub(super) struct Task {
    core: FileCore,
    node: NodeId,
    /// [`Writable::first`]
    first: HandleId,
    place: NameInDir,
    /// Those of the next version. Inode and size are those of the one that was opened.
    attributes: Attributes,
    xattrs: Xattrs,
    /// Some of them wait for the next version.
    has_unstored_attributes: bool,
    opened_at: Instant,
    /// The modification time before the file was emptied.
    older_mtime: Time,
    /// The contents have changed since the last publication was begun.
    is_touched: bool,
    sources: Sources,
    stream: Option<Stream>,
    blocked: Blocked,
    growth: Growth,
    /// The answer to the latest page of a mapping, and the time after which it counts as the last.
    last_page: Option<ReplyTo<()>>,
    pages_pause: Option<Timer>,
    publication: Option<Publishing>,
    /// When the last publication has ended, or the task has begun.
    last_publication: Instant,
    /// Changes of the name that are going on.
    pauses: FuturesUnordered<oneshot::Receiver<NameChange>>,
    answers: BTreeMap<RequestId, ReplyTo<()>>,
    asked: u64,
    /// Requests that wait for the end of the publication.
    later: Vec<Command>,
    /// What the names core was told last, and whether the file had a name then.
    told: Option<(InodeInfo, bool)>,
    must_reread: bool,
    /// Ends with the [`Hidden`] of the version that the file has moved to.
    hidden: Option<oneshot::Receiver<()>>,
    /// The mount has ended, and programs that still have the file get errors.
    is_cut_off: bool,
    mount: Weak<Mount>,
    moved: Activity,
    shared: Arc<Shared>,
}

impl Task {
    pub fn new(
        mount: &Arc<Mount>,
        file: &Writable,
        place: NameInDir,
        reader: Option<FileReader>,
        moved: Activity,
    ) -> Task {
        let shared = &mount.writable.shared;
        let attributes = file.found.attributes;
        let version = Version { inode: attributes.inode, size: attributes.size };
        Task {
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
            sources: Sources::of(StoredVersion::published(shared, version.inode, reader)),
            stream: None,
            blocked: Blocked::default(),
            growth: Growth::new(&shared.client),
            last_page: None,
            pages_pause: None,
            publication: None,
            last_publication: Instant::now(),
            pauses: FuturesUnordered::new(),
            answers: BTreeMap::new(),
            asked: 0,
            later: Vec::new(),
            told: None,
            must_reread: false,
            hidden: None,
            is_cut_off: false,
            mount: Arc::downgrade(mount),
            moved,
            shared: Arc::clone(shared),
        }
    }

    pub async fn run(mut self, mut requests: mpsc::Receiver<Command>) {
        let mut round = None;
        let mut holds = interval_at(Instant::now() + HOLD / 2, HOLD / 2);
        holds.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            // A round begins with the first change.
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
        // Nobody has the file any more. What a handle has left that was never released is published.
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

    /// The core will answer this request.
    fn expect(&mut self, answer: ReplyTo<()>) -> RequestId {
        let request = self.next_request();
        self.answers.insert(request, answer);
        request
    }

    /// Reports what has happened, and does what the core says.
    async fn step(&mut self, event: Event) {
        let mut outputs = VecDeque::from(self.report(event));
        while let Some(output) = outputs.pop_front() {
            if let Some(event) = self.act(output).await {
                outputs.extend(self.report(event));
            }
        }
    }

    /// The kernel must not hear of the end of a request before the mount knows what has come of it.
    fn report(&mut self, event: Event) -> Vec<Output> {
        let outputs = self.core.step(event);
        self.must_reread |= outputs.contains(&Output::Reread);
        if outputs.iter().any(|output| matches!(output, Output::Bury(_))) {
            // The name is removed first, and a mount that ends does not wait for that if the cluster is away.
            self.shared.lose(&self.place);
        }
        self.shrink_claim();
        self.show();
        outputs
    }

    fn version(&self) -> InodeId {
        self.core.version().map_or(self.sources.base.inode, |version| version.inode)
    }

    /// Takes over what the core has decided about version and size, and tells if something has changed.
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
        if must_reread || self.told.as_ref() != Some(&state) {
            if let Some(mount) = self.mount.upgrade() {
                let (node, first, (found, is_named)) = (self.node, self.first, state.clone());
                mount.report(eggs_mount_core::Event::Written { node, first, found, is_named, must_reread });
            }
            self.told = Some(state);
        }
    }

    /// Returns what has come of it, if the core must know.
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
            // It was told with the step.
            Output::Reread => {}
            Output::Lost(errno) => {
                let file = String::from_utf8_lossy(&self.place.name);
                tracing::error!(%file, errno = errno.0, "changes will not be published");
                self.shared.lose(&self.place);
            }
        }
        None
    }

    /// The path of the file's directory in the cluster, with a slash at its end.
    fn directory_path(&self) -> String {
        let Some(mount) = self.mount.upgrade() else { return String::new() };
        let below = mount.names().path_at(&NameInDir { name: Bytes::new(), ..self.place });
        mount.cluster.path_of(&below)
    }

    /// What a version is made with that begins now.
    fn upload(&self) -> Upload {
        let &Attributes { mode, uid, gid, mtime, atime, born_at, identity, .. } = &self.attributes;
        // A shard does not know when a file of another shard was born.
        let is_known = self.sources.base.inode.shard() == self.place.directory.shard();
        let more = MoreAttributes {
            atime: Some(atime),
            born_at: (!is_known).then_some(born_at),
            xattrs: self.xattrs.clone(),
            identity,
        };
        let new = NewAttributes { mode, uid, gid, mtime: Some(mtime.0) };
        Upload {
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
            // The holes of the other version are not known.
            self.attributes.data_bytes = u64::MAX;
            self.note_gone().await;
        }
        if let Some(published_at) = published_at.filter(|_| !self.is_touched) {
            // As the cluster will say from now on.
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

    /// The next changes go on top of a version that was just published.
    fn take_base(&mut self, version: InodeId, reader: Option<FileReader>) {
        let counted = reader.as_ref().map(|reader| reader.size() - reader.metadata().hole_bytes());
        let base = StoredVersion::published(&self.shared, version, reader);
        if let Some(data_bytes) = counted.or(base.data_bytes()).filter(|_| !self.is_touched) {
            self.attributes.data_bytes = data_bytes;
        }
        self.sources.base = Arc::new(base);
    }

    /// Tells the core which requests were answered with an error while they waited here
    /// ([`super::file::WritableFile`]).
    async fn note_gone(&mut self) {
        let gone = self.answers.iter().filter(|(_, answer)| answer.is_closed());
        let gone: Vec<RequestId> = gone.map(|(&request, _)| request).collect();
        for request in gone {
            self.answers.remove(&request);
            self.step(Event::GaveUp { request }).await;
        }
    }

    /// Makes a version without a name of what was streamed, so that it can be read.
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

    /// Asks the core, and first settles the stream if that is needed. `None`: the question must wait for the
    /// publication.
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

    /// As [`Task::try_ask`], for changes. Only reads have to wait.
    async fn ask<T>(&mut self, question: impl Fn(&FileCore) -> Result<T, Unready>) -> Result<T, Errno> {
        self.try_ask(question).await?.ok_or(Errno::BUSY)
    }

    async fn read(&mut self, range: Range<u64>, answer: ReplyTo<Bytes>) {
        let parts = match self.try_ask(|core| core.read(range.clone())).await {
            Ok(Some(parts)) => parts,
            Ok(None) => return self.later.push(Command::Read { range, answer }),
            Err(errno) => return reply(answer, Err(errno)),
        };
        let sources = self.sources.clone();
        let file = self.place.name.clone();
        let shared = Arc::clone(&self.shared);
        // Others need not wait for the cluster.
        self.shared.tasks.spawn(async move {
            let read = sources.read(&parts, &shared.recent).await.map_err(|error| {
                tracing::warn!(file = %String::from_utf8_lossy(&file), %error, "read failed");
                error.errno()
            });
            reply(answer, read);
        });
    }

    /// The contents change now.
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
                    // There is nothing to publish. What is found out tells only later closes apart, so this
                    // one does not wait for it.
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
                let answered = timeout(KILLED_WAITS, answered).await;
                reply(outer, answered.ok().and_then(Result::ok).unwrap_or(Ok(())));
            });
        }
        let request = self.expect(answer);
        self.step(Event::Flushed { request, handle, closer }).await;
    }

    /// Moves on to a version of another mount, if the file is still what that has replaced.
    async fn follow(&mut self, from: InodeId, to: InodeInfo) -> Option<Hidden> {
        let inode = to.attributes.inode;
        let size = to.attributes.size;
        if self.version() == from {
            let (sender, hidden) = oneshot::channel();
            self.hidden = Some(hidden);
            self.step(Event::Seen(Version { inode, size })).await;
            if self.version() == inode {
                (self.attributes, self.xattrs) = (to.attributes, to.xattrs);
                return Some(Hidden { _until_dropped: sender });
            }
        }
        self.reveal();
        None
    }

    fn reveal(&mut self) {
        self.hidden = None;
        self.show();
    }

    /// A change of the name is over. `None`: it was not made.
    async fn resume(&mut self, change: Option<NameChange>) {
        let is_named = !matches!(change, Some(NameChange::Removed));
        if let Some(NameChange::Renamed(place)) = change {
            // The writer of a stream cannot move to another name.
            if let Err(errno) = self.ask(|core| core.prepare_hole(&(0..0))).await {
                tracing::debug!(errno = errno.0, "renamed with a stream that has failed");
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
            tracing::warn!(%file, %error, "cannot remove the empty file of a killed writer");
        }
        // Somebody may have looked the name up meanwhile.
        self.must_reread = true;
        self.show();
    }
}
