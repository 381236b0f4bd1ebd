//! Drives [`FileCore`] with random schedules of programs, publications and other mounts, and compares it with
//! a model that knows every change.
//!
//! The model replays changes one after the other on the contents of a version, while the core keeps patches.
//! Both must produce the same contents, for reads as well as for publications.

use std::collections::BTreeMap;
use std::time::Duration;

use eggs_mount_core::file::draft::{Origin, Part, StageId};
use eggs_mount_core::file::handles::{Closer, Look, Opener};
use eggs_mount_core::file::pace::Shape;
use eggs_mount_core::file::plan::{Contents, Plan, PlanStep};
use eggs_mount_core::file::publish::{Publication, Streams, Target, Unready, Version};
use eggs_mount_core::file::{Event, FileCore, Newest, Output, Rules, WriteKind};
use eggs_mount_core::{Errno, HandleId, RequestId};
use eggs_proto::{InodeId, InodeType, ShardId};

const STREAM_AFTER: u64 = 8;
/// Upper bound for offsets, kept small so that changes often overlap.
const OFFSETS: u64 = 40;
const BORROWED_MIN: u64 = 4;
const STEPS: usize = 80;

/// SplitMix64 (Steele, Lea, Flood, 2014).
struct Random(u64);

impl Random {
    fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9E37_79B9_7F4A_7C15);
        let z = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        let z = (z ^ (z >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        z ^ (z >> 31)
    }

    fn below(&mut self, end: u64) -> u64 {
        self.next() % end
    }

    fn one_in(&mut self, n: u64) -> bool {
        self.below(n) == 0
    }
}

/// Bugs injected into the shell or the cluster. The checks must find each one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Bug {
    /// The cluster publishes regardless of what the name points to.
    IgnoresExpected,
    /// The shell has one staging file for all stages.
    OneStage,
    /// The shell reports a publication that has not happened.
    SaysPublished,
}

/// The workload of a run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    /// One mount that makes every kind of change.
    Alone,
    /// Two mounts that write at fixed offsets.
    Overwriting,
    /// Two mounts that append.
    Appending,
}

#[derive(Debug, Clone)]
enum Change {
    Write { at: Option<u64>, bytes: Vec<u8> },
    Resize(u64),
}

/// A change, and the handle that made it.
#[derive(Debug, Clone)]
struct ModelChange {
    change: Change,
    by: HandleId,
    /// Whether the change was part of a publication that was refused.
    is_wanted: bool,
}

fn replay(mut contents: Vec<u8>, changes: &[ModelChange]) -> Vec<u8> {
    for made in changes {
        match &made.change {
            Change::Resize(size) => contents.resize(*size as usize, 0),
            Change::Write { at, bytes } => {
                let start = at.map_or(contents.len(), |at| at as usize);
                contents.resize(contents.len().max(start + bytes.len()), 0);
                contents[start..start + bytes.len()].copy_from_slice(bytes);
            }
        }
    }
    contents
}

#[derive(Debug)]
struct Stored {
    /// Identity shared by all versions of one file.
    file: u64,
    contents: Vec<u8>,
}

/// A model cluster with a single name and all versions ever published.
#[derive(Debug, Default)]
struct Cluster {
    versions: BTreeMap<InodeId, Stored>,
    name: Option<InodeId>,
}

impl Cluster {
    fn add(&mut self, file: Option<u64>, contents: Vec<u8>) -> Version {
        let number = self.versions.len() as u64 + 1;
        let inode = InodeId::new(InodeType::File, ShardId(1), number);
        let size = contents.len() as u64;
        self.versions.insert(inode, Stored { file: file.unwrap_or(number), contents });
        self.name = Some(inode);
        Version { inode, size }
    }

    fn contents(&self, inode: Option<InodeId>) -> Vec<u8> {
        inode.map(|inode| self.versions[&inode].contents.clone()).unwrap_or_default()
    }

    fn file(&self, inode: Option<InodeId>) -> Option<u64> {
        inode.map(|inode| self.versions[&inode].file)
    }
}

#[derive(Debug, Clone, Copy)]
struct Handle {
    id: HandleId,
    opener: Opener,
    has_written: bool,
    was_closed: bool,
    is_redirected: bool,
    killed_by: Option<u8>,
}

impl Handle {
    /// An independent copy of the design's table of which changes are kept.
    fn is_kept(&self, keeps_whole: bool, replaces: bool) -> bool {
        match if self.was_closed || self.has_written { self.killed_by } else { Some(9) } {
            None => true,
            Some(_) if !keeps_whole => !replaces,
            Some(9) => self.opener.appends,
            Some(_) => self.opener.appends || self.is_redirected,
        }
    }
}

/// The condition that a request waits for.
#[derive(Debug, Clone, Copy)]
enum Request {
    /// Waits until this many changes are published.
    Sync(usize),
    /// Waits until this many changes are published, or leaves them to a later close.
    Close(usize),
    Pause,
}

#[derive(Debug)]
struct Mount {
    core: FileCore,
    stages: BTreeMap<StageId, Vec<Option<u8>>>,
    stream: Option<Vec<u8>>,
    /// The writer of the stream was asked to publish, so it takes no more bytes.
    has_ended_stream: bool,
    /// The writer of the stream has failed.
    has_lost_stream: bool,
    publication: Option<Publication>,
    /// The changes in the publication in progress.
    sealed: Option<Vec<ModelChange>>,
    changes: Vec<ModelChange>,
    /// How many changes were made, and how many of them are published.
    made: usize,
    published: usize,
    handles: Vec<Handle>,
    /// Handles that were released with changes that are not published.
    ruined: Vec<HandleId>,
    /// Where the last write ended.
    written: u64,
    keeps_whole: bool,
    /// An open has emptied a file that had bytes, and no publication has begun since.
    replaces: bool,
    /// Unanswered requests.
    requests: BTreeMap<RequestId, Request>,
    asked: u64,
    is_paused: bool,
    /// Another mount has given the name to another file.
    is_taken: bool,
    /// A pending removal, which applies if the name still points to this inode.
    removes: Option<InodeId>,
    bug: Option<Bug>,
}

impl Mount {
    fn new(base: Option<Version>, whole_files: bool, bug: Option<Bug>) -> Mount {
        Mount {
            core: FileCore::new(base, Rules { stream_after: STREAM_AFTER, whole_files }),
            keeps_whole: whole_files && base.is_none_or(|base| base.size == 0),
            replaces: false,
            written: 0,
            stages: BTreeMap::new(),
            stream: None,
            has_ended_stream: false,
            has_lost_stream: false,
            publication: None,
            sealed: None,
            changes: Vec::new(),
            made: 0,
            published: 0,
            handles: Vec::new(),
            ruined: Vec::new(),
            requests: BTreeMap::new(),
            asked: 0,
            is_paused: false,
            is_taken: false,
            removes: None,
            bug,
        }
    }

    fn stage(&mut self, stage: StageId) -> &mut Vec<Option<u8>> {
        let stage = if self.bug == Some(Bug::OneStage) { StageId(0) } else { stage };
        self.stages.entry(stage).or_default()
    }

    fn bytes(&mut self, cluster: &Cluster, parts: &[Part]) -> Vec<u8> {
        let base = cluster.contents(self.core.version().map(|version| version.inode));
        let mut bytes = Vec::new();
        for part in parts {
            let at = part.source.at as usize;
            let length = (part.range.end - part.range.start) as usize;
            match part.source.origin {
                Origin::Base => bytes.extend(&base[at..at + length]),
                Origin::Zeros => bytes.resize(bytes.len() + length, 0),
                Origin::Stage(stage) | Origin::Version(stage) => {
                    let stored = &self.stage(stage)[at..at + length];
                    bytes.extend(stored.iter().map(|byte| byte.expect("a byte that nobody has written")));
                }
                Origin::Stream => panic!("a stream cannot be read"),
            }
        }
        bytes
    }

    /// Appends the data that `plan` describes to `contents`.
    fn follow(&mut self, cluster: &Cluster, mut contents: Vec<u8>, plan: &Plan) -> Vec<u8> {
        for step in plan.steps(BORROWED_MIN) {
            match step {
                PlanStep::Hole { end } => contents.resize(end as usize, 0),
                PlanStep::Borrow(part) => {
                    assert!(part.source.origin.is_stored() && part.range.start == contents.len() as u64);
                    contents.extend(self.bytes(cluster, &[part]));
                }
                PlanStep::Bytes(parts) => {
                    assert_eq!(parts[0].range.start, contents.len() as u64);
                    contents.extend(self.bytes(cluster, &parts));
                }
            }
        }
        contents
    }

    fn request(&mut self, request: Request) -> RequestId {
        self.asked += 1;
        self.requests.insert(RequestId(self.asked), request);
        RequestId(self.asked)
    }

    fn step(&mut self, event: Event) {
        for output in self.core.step(event) {
            self.act(output);
        }
    }

    fn act(&mut self, output: Output) {
        match output {
            Output::Reply { request, result } => self.reply(request, result),
            Output::Publish(publication) => {
                assert!(self.publication.is_none(), "MT-4");
                assert!(!self.is_paused && self.core.is_named(), "MT-6");
                self.seal();
                self.publication = Some(publication);
            }
            Output::Remove => {
                let base = self.core.version().expect("nothing to remove");
                assert!(base.size == 0 && !self.ruined.is_empty(), "somebody has written it");
                self.removes = Some(base.inode);
            }
            Output::Settle(stage) => {
                self.seal();
                self.settle(stage);
            }
            Output::Bury(Contents::Stream(_)) | Output::SettleDiscarded(_) | Output::Abandon => {
                let has_lost_it = std::mem::take(&mut self.has_lost_stream);
                assert_ne!(self.stream.take().is_some(), has_lost_it, "no stream");
            }
            Output::Forget(stage) if self.bug != Some(Bug::OneStage) => {
                self.stages.remove(&stage);
            }
            Output::Lost(errno) if errno != Errno::STALE => {
                assert!(
                    self.handles.iter().all(|handle| !handle.opener.writes),
                    "somebody can still save it"
                );
                self.forget();
            }
            Output::Keep(_) | Output::Backdate => panic!("a preview of what has no lines"),
            Output::Bury(Contents::Plan(_)) | Output::Forget(_) | Output::Reread | Output::Lost(_) => {}
        }
    }

    fn reply(&mut self, request: RequestId, result: Result<(), Errno>) {
        match self.requests.remove(&request).expect("answered twice") {
            Request::Sync(changes) if result.is_ok() && self.core.is_named() => {
                assert!(self.published >= changes, "MT-2: {changes} changes, {} published", self.published);
            }
            Request::Sync(_) | Request::Close(_) => {}
            Request::Pause => {
                assert!(self.publication.is_none(), "paused while a publication is on its way");
                self.is_paused = true;
            }
        }
    }

    /// Discards the changes that are not part of any publication.
    fn forget(&mut self) {
        self.changes.clear();
        self.replaces = false;
        if self.sealed.is_none() {
            self.published = self.made;
        }
    }

    fn seal(&mut self) {
        if self.sealed.is_none() {
            self.sealed = Some(std::mem::take(&mut self.changes));
            self.replaces = false;
        }
    }

    /// The publication has failed.
    fn reopen(&mut self) {
        let mut changes = self.sealed.take().unwrap_or_default();
        changes.iter_mut().for_each(|made| made.is_wanted = true);
        changes.append(&mut self.changes);
        self.changes = changes;
    }

    fn settle(&mut self, stage: StageId) {
        let stream = self.stream.take().expect("no stream");
        *self.stage(stage) = stream.into_iter().map(Some).collect();
        self.step(Event::Settled(stage));
    }

    /// Repeats a query, settling the stream whenever it asks for that. Returns `None` if the operation cannot
    /// be done.
    fn ask<T>(&mut self, question: impl Fn(&FileCore) -> Result<T, Unready>) -> Option<T> {
        loop {
            match question(&self.core) {
                Ok(answer) => return Some(answer),
                Err(Unready::Settle(stage)) => self.settle(stage),
                Err(Unready::Later | Unready::Failed(_)) => return None,
            }
        }
    }

    fn made(&mut self, by: HandleId, change: Change) {
        self.changes.push(ModelChange { change, by, is_wanted: false });
        self.made += 1;
    }

    fn write(&mut self, cluster: &Cluster, n: usize, offset: u64, bytes: Vec<u8>) {
        let handle = self.handles[n];
        let kind = if handle.opener.appends { WriteKind::Append } else { WriteKind::AtOffset };
        let Some(to) = self.ask(|core| core.place(offset, bytes.len() as u64, kind)) else { return };
        let start = to.range.start as usize;
        match to.target {
            Target::Stage(stage) => {
                let stored = self.stage(stage);
                stored.resize(stored.len().max(start + bytes.len()), None);
                for (stored, byte) in stored[start..].iter_mut().zip(&bytes) {
                    *stored = Some(*byte);
                }
            }
            target => {
                assert!(!std::mem::take(&mut self.has_ended_stream) || target == Target::NewStream);
                let stream = self.stream.take().filter(|_| target == Target::Stream).unwrap_or_default();
                let from = stream.len();
                let gap = self.core.gap(from as u64, to.range.start).expect("it was not streamed yet");
                let stream = self.follow(cluster, stream, &gap);
                assert_eq!(stream.len(), start);
                // Holes that are streamed count as written.
                let from = from.max(self.shown_below(cluster));
                if !handle.opener.appends && from < start {
                    self.made(
                        handle.id,
                        Change::Write { at: Some(from as u64), bytes: stream[from..].to_vec() },
                    );
                }
                self.stream = Some([stream, bytes.clone()].concat());
            }
        }
        self.handles[n].has_written = true;
        let at = (!handle.opener.appends).then_some(offset);
        self.made(handle.id, Change::Write { at, bytes });
        let shapes = [Shape::Record, Shape::Bulk, Shape::Lines, Shape::Text];
        let shape = shapes[start % if self.replaces { 2 } else { 4 }];
        self.step(Event::Wrote { handle: handle.id, to, shape });
    }

    /// Returns the contents underneath the unsealed changes.
    fn below(&self, cluster: &Cluster) -> Vec<u8> {
        let base = cluster.contents(self.core.version().map(|version| version.inode));
        replay(base, self.sealed.as_deref().unwrap_or_default())
    }

    /// Returns how much of the underlying contents has not been truncated.
    fn shown_below(&self, cluster: &Cluster) -> usize {
        self.changes.iter().fold(self.below(cluster).len(), |shown, made| match made.change {
            Change::Resize(size) => shown.min(size as usize),
            Change::Write { .. } => shown,
        })
    }

    fn resize(&mut self, handle: Handle, size: u64) {
        let Some(()) = self.ask(|core| core.prepare_resize(size)) else { return };
        if size == 0 || size != self.core.size() {
            self.made(handle.id, Change::Resize(size));
        }
        self.step(Event::Resized { handle: Some(handle.id), size });
    }

    fn zero(&mut self, n: usize, start: u64, length: u64) {
        let range = start..start + length;
        if self.ask(|core| core.prepare_hole(&range)).is_none() {
            return;
        }
        self.handles[n].has_written = true;
        let handle = self.handles[n].id;
        self.made(handle, Change::Write { at: Some(start), bytes: vec![0; length as usize] });
        self.step(Event::Zeroed { handle, range });
    }

    /// Copies from the middle of another version.
    fn borrow(&mut self, n: usize, start: u64, length: u64) {
        let range = start..start + length;
        let at = self.made % 5;
        let Some(stage) = self.ask(|core| core.prepare_borrow(&range)) else { return };
        let version: Vec<u8> = (0..20).map(|n| (self.made + n) as u8).collect();
        *self.stage(stage) = version.iter().copied().map(Some).collect();
        self.handles[n].has_written = true;
        let handle = self.handles[n].id;
        self.made(
            handle,
            Change::Write { at: Some(start), bytes: version[at..][..length as usize].to_vec() },
        );
        self.step(Event::Borrowed { handle, range, stage, at: at as u64 });
    }

    fn flush(&mut self, n: usize, closer: Closer) {
        let handle = self.handles[n];
        let look = self.core.look(handle.id, handle.opener.thread);
        let closer = (look != Look::Nothing).then_some(closer);
        let handle = &mut self.handles[n];
        handle.was_closed = true;
        handle.killed_by = match closer {
            Some(Closer::Exiting { signal, .. }) if signal != 0 => Some(signal),
            _ => None,
        };
        if let Some(Closer::Living { has_another: true, .. } | Closer::InExec { has_another: true }) = closer
        {
            handle.is_redirected |= !handle.has_written;
        }
        let handle = handle.id;
        let request = self.request(Request::Close(self.made));
        self.step(Event::Flushed { request, handle, closer });
    }

    fn release(&mut self, n: usize) {
        let handle = self.handles.remove(n);
        if !handle.is_kept(self.keeps_whole, self.replaces) {
            self.ruined.push(handle.id);
        }
        let is_last = handle.opener.writes && self.handles.iter().all(|handle| !handle.opener.writes);
        let is_ruined = |made: &ModelChange| !made.is_wanted && self.ruined.contains(&made.by);
        let sealed = self.made - self.changes.len();
        let is_awaited = self.requests.values().any(|request| match request {
            Request::Sync(changes) | Request::Close(changes) => *changes > sealed,
            Request::Pause => false,
        });
        if is_last && !is_awaited && self.core.is_named() && self.changes.iter().all(is_ruined) {
            self.forget();
        }
        self.discard_if_name_taken();
        let request = self.request(Request::Close(self.made));
        self.step(Event::Released { request, handle: handle.id });
    }

    /// Drops the changes of a file whose name now belongs to another file, once it has no writers. The core
    /// stores them elsewhere.
    fn discard_if_name_taken(&mut self) {
        if self.is_taken && self.handles.iter().all(|handle| !handle.opener.writes) {
            self.forget();
        }
    }

    /// Compares what programs read with the model.
    fn check(&mut self, cluster: &mut Cluster) {
        if self.removes.take().is_some_and(|removed| cluster.name == Some(removed)) {
            cluster.name = None;
        }
        let changes = [self.sealed.clone().unwrap_or_default(), self.changes.clone()].concat();
        let base = cluster.contents(self.core.version().map(|version| version.inode));
        let expected = replay(base, &changes);
        assert_eq!(self.core.size(), expected.len() as u64, "size after {changes:?}");
        match self.core.read(0..u64::MAX) {
            Ok(parts) => assert_eq!(self.bytes(cluster, &parts), expected, "MT-5: {changes:?}"),
            Err(Unready::Later) => assert!(self.publication.is_some(), "nothing to wait for"),
            Err(Unready::Settle(_)) => assert!(self.stream.is_some(), "nothing to settle"),
            Err(Unready::Failed(errno)) => assert!(self.has_lost_stream, "{errno:?}"),
        }
    }

    /// Ends the publication under way as the cluster decides.
    fn publish(&mut self, cluster: &mut Cluster, is_refused: bool) {
        let Some(publication) = self.publication.take() else { return };
        if let Contents::Stream(rest) = &publication.contents {
            assert!(!std::mem::replace(&mut self.has_ended_stream, true) || rest.size() == 0);
            let stream = self.stream.take().expect("no stream");
            self.stream = Some(self.follow(cluster, stream, rest));
        }
        if is_refused {
            self.reopen();
            if publication.contents.is_stream() && self.asked.is_multiple_of(2) {
                (self.stream, self.has_lost_stream) = (None, true);
                return self.step(Event::StreamLost(Errno::IO));
            }
            return self.step(Event::Refused(Errno::NOSPC));
        }
        let ignores = self.bug == Some(Bug::IgnoresExpected);
        if publication.expected != cluster.name && !ignores {
            return self.handle_conflict(cluster);
        }
        let contents = match &publication.contents {
            Contents::Stream(_) => self.stream.take().expect("no stream"),
            Contents::Plan(plan) => self.follow(cluster, Vec::new(), plan),
        };
        let sealed = self.sealed.take().expect("nothing was sealed");
        assert_eq!(contents, replay(cluster.contents(cluster.name), &sealed), "MT-5: {sealed:?}");
        assert!(
            !publication.only_grows || contents.starts_with(&cluster.contents(cluster.name)),
            "MT-17: {sealed:?}"
        );
        let appends = |made: &ModelChange| matches!(made.change, Change::Write { at: None, .. });
        assert!(publication.only_grows || !sealed.iter().all(appends), "readers would not follow {sealed:?}");
        let file = cluster.file(publication.expected);
        let version = match self.bug {
            Some(Bug::SaysPublished) => Version { inode: InodeId::ROOT, size: contents.len() as u64 },
            _ => cluster.add(file, contents),
        };
        self.published = self.made - self.changes.len();
        self.step(Event::Published(version));
    }

    fn handle_conflict(&mut self, cluster: &Cluster) {
        let was = cluster.file(self.core.version().map(|version| version.inode));
        let newest = cluster.name.map(|inode| Newest {
            version: Version { inode, size: cluster.versions[&inode].contents.len() as u64 },
            is_same_file: cluster.file(Some(inode)) == was,
        });
        let is_lost = was.is_some() && newest.is_none_or(|newest| !newest.is_same_file);
        if is_lost {
            self.reopen();
            self.is_taken = true;
            self.discard_if_name_taken();
        }
        self.step(Event::Changed(newest));
        assert_eq!(self.core.is_named(), !is_lost);
    }
}

struct World {
    random: Random,
    kind: Kind,
    cluster: Cluster,
    mounts: Vec<Mount>,
    opened: u64,
}

impl World {
    fn new(seed: u64, bug: Option<Bug>) -> World {
        let mut random = Random(seed);
        let kind = [Kind::Alone, Kind::Overwriting, Kind::Appending][random.below(3) as usize];
        let mut cluster = Cluster::default();
        // A file that was made just now may have an empty version already.
        let creates = random.one_in(3);
        let size = if creates { 0 } else { random.below(OFFSETS) };
        let contents = (0..size).map(|_| b'.').collect();
        let base = (!creates || random.one_in(2)).then(|| cluster.add(None, contents));
        let mounts = if kind == Kind::Alone { 1 } else { 2 };
        let mounts = (0..mounts).map(|_| Mount::new(base, random.one_in(2), bug)).collect();
        let mut world = World { random, kind, cluster, mounts, opened: 0 };
        for m in 0..world.mounts.len() {
            world.open(m, base.is_none() || (creates && m == 0));
        }
        world
    }

    fn open(&mut self, m: usize, creates: bool) {
        self.opened += 1;
        let appends = match self.kind {
            Kind::Alone => self.random.one_in(3),
            Kind::Overwriting => false,
            Kind::Appending => true,
        };
        let writes = creates || !self.random.one_in(5);
        let empties = writes && !creates && self.kind != Kind::Appending && self.random.one_in(3);
        let opener = Opener { thread: 7, writes, appends, empties, creates, is_claim_pending: false };
        let id = HandleId(self.opened);
        let handle = Handle {
            id,
            opener,
            has_written: false,
            was_closed: false,
            is_redirected: false,
            killed_by: None,
        };
        let mount = &mut self.mounts[m];
        mount.handles.push(handle);
        mount.step(Event::Opened { handle: id, opener });
        if creates {
            mount.made(id, Change::Write { at: Some(0), bytes: Vec::new() });
        }
        if empties {
            mount.replaces |= !mount.below(&self.cluster).is_empty();
            mount.resize(handle, 0);
        }
    }

    fn closer(&mut self) -> Closer {
        let opener_has_it = self.random.one_in(5);
        match self.random.below(9) {
            0 => Closer::InExec { has_another: opener_has_it },
            1 => Closer::Exiting { signal: 9, opener_has_it },
            2 => Closer::Exiting { signal: 15, opener_has_it },
            3 => Closer::Exiting { signal: 0, opener_has_it },
            4 => Closer::Living { has_another: true, opener_has_it },
            5 => Closer::Unknown,
            _ => Closer::Living { has_another: false, opener_has_it },
        }
    }

    fn turn(&mut self) {
        let m = self.random.below(self.mounts.len() as u64) as usize;
        if self.mounts[m].handles.is_empty() || self.random.one_in(16) {
            return self.open(m, false);
        }
        let n = self.random.below(self.mounts[m].handles.len() as u64) as usize;
        let handle = self.mounts[m].handles[n];
        let offset = self.random.below(OFFSETS);
        let length = 1 + self.random.below(8);
        match self.random.below(17) {
            0..=6 if handle.opener.writes => {
                let byte = b'a' + (self.opened % 26) as u8;
                // Write sequentially often, so that streams occur.
                let mount = &mut self.mounts[m];
                let offset = [offset, mount.core.size(), mount.written, mount.written + 2]
                    [self.random.below(4) as usize];
                mount.core.allow_streams(
                    [Streams::OfNewContents, Streams::OfAnyRun][self.random.below(2) as usize],
                );
                mount.written = offset + length;
                self.mounts[m].write(&self.cluster, n, offset, vec![byte; length as usize]);
            }
            7 if handle.opener.writes && self.kind != Kind::Appending => {
                let size = if self.random.one_in(3) { 0 } else { offset };
                self.mounts[m].resize(handle, size);
            }
            8 if handle.opener.writes && self.kind != Kind::Appending => {
                self.mounts[m].zero(n, offset, length);
            }
            9 => {
                let closer = self.closer();
                self.mounts[m].flush(n, closer);
            }
            10 => self.mounts[m].release(n),
            11 => {
                let mount = &mut self.mounts[m];
                let request = mount.request(Request::Sync(mount.made));
                mount.step(Event::Synced { request });
            }
            12 => {
                let since = Duration::from_secs(60 * (length % 2));
                let shares = self.random.one_in(2);
                self.mounts[m].step(Event::LogsDue { since, shares });
            }
            13 => self.rename_or_unlink(m),
            14 if handle.opener.writes && self.kind != Kind::Appending => {
                self.mounts[m].borrow(n, offset, length);
            }
            _ => {
                let is_refused = self.random.one_in(6);
                self.mounts[m].publish(&mut self.cluster, is_refused);
            }
        }
    }

    fn rename_or_unlink(&mut self, m: usize) {
        let mount = &mut self.mounts[m];
        if mount.requests.values().any(|request| matches!(request, Request::Pause)) {
            return;
        }
        if !mount.is_paused {
            let request = mount.request(Request::Pause);
            return mount.step(Event::Paused { request });
        }
        let is_named = !self.random.one_in(3);
        if !is_named && mount.core.is_named() {
            self.cluster.name = None;
            if self.random.one_in(2) {
                self.cluster.add(None, b"another file".to_vec());
            }
        }
        mount.is_paused = false;
        mount.is_taken &= is_named;
        mount.step(Event::Resumed { is_named });
    }

    /// Ends the run: every program closes its files, and the cluster accepts all publications.
    fn end(&mut self) {
        for mount in &mut self.mounts {
            while mount.is_paused || mount.requests.values().any(|request| matches!(request, Request::Pause))
            {
                if std::mem::take(&mut mount.is_paused) {
                    mount.step(Event::Resumed { is_named: true });
                }
                mount.publish(&mut self.cluster, false);
            }
            while !mount.handles.is_empty() {
                mount.flush(0, Closer::DONE);
                mount.release(0);
            }
            while mount.publication.is_some() {
                mount.publish(&mut self.cluster, false);
            }
            mount.check(&mut self.cluster);
            assert!(mount.requests.is_empty(), "not answered: {:?}", mount.requests);
            if mount.core.is_named() {
                assert!(!mount.core.is_changed(), "changes are left: {:?}", mount.changes);
            }
        }
    }
}

fn run(seed: u64, bug: Option<Bug>) {
    let mut world = World::new(seed, bug);
    for _ in 0..STEPS {
        world.turn();
        for mount in &mut world.mounts {
            mount.check(&mut world.cluster);
        }
    }
    world.end();
}

/// Prints the seed of a run that fails.
struct Seed(u64);

impl Drop for Seed {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("seed {}: EGGS_TEST_SEED={} runs it alone", self.0, self.0);
        }
    }
}

#[test]
#[ignore = "in the full suite"]
fn random_schedules_match_the_model() {
    let alone = std::env::var("EGGS_TEST_SEED").ok().and_then(|seed| seed.parse().ok());
    let seeds = alone.map_or(0..10_000, |seed: u64| seed..seed + 1);
    for seed in seeds {
        let seed = Seed(seed);
        run(seed.0, None);
    }
}

#[test]
fn model_checks_detect_deliberately_injected_bugs() {
    for bug in [Bug::IgnoresExpected, Bug::OneStage, Bug::SaysPublished] {
        let finds = |seed| std::panic::catch_unwind(|| run(seed, Some(bug))).is_err();
        assert!((0..1_000).any(finds), "{bug:?}");
    }
}
