//! A small simulated cluster, and a simulated kernel that counts its lookups.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use eggs_mount_core::attributes::Changes;
use eggs_mount_core::request::{
    Creator, Entry, Listed, NameInDir, New, NewPermissions, Opened, Opening, Owner, Page, Past, Renaming,
    Wanted, When, Writable,
};
use eggs_mount_core::{
    Answer, Attributes, Call, Errno, Event, HandleId, InodeInfo, Names, NodeId, Notice, Output, Question,
    Reply, Request, RequestId, Settings, View,
};
use eggs_proto::{Device, InodeId, InodeType, ShardId, Time};

pub const USER: Owner = Owner { uid: 1000, gid: 100 };

pub fn creator(mode: u32) -> Creator {
    Creator { mode, umask: 0, owner: USER }
}
/// Threads whose lookups are treated as part of a rename.
pub const RENAMERS: [u32; 2] = [901, 902];
pub const BELIEVED: Duration = Duration::from_secs(1);

/// The cluster's state: living names, and every inode ever created.
#[derive(Debug, Default)]
pub struct Cluster {
    pub names: BTreeMap<NameInDir, InodeId>,
    pub inodes: BTreeMap<InodeId, InodeInfo>,
    made: u64,
    /// Number of entries per page.
    pub page: usize,
}

impl Cluster {
    fn new_inode(&mut self, kind: InodeType) -> InodeInfo {
        self.made += 1;
        let inode = InodeId::new(kind, ShardId(3), self.made);
        let now = Time(self.made);
        let attributes = Attributes {
            inode,
            identity: inode.0,
            kind,
            size: self.made,
            mode: 0o755,
            uid: 0,
            gid: 0,
            mtime: now,
            atime: now,
            changed_at: now,
            born_at: now,
            links: None,
            data_bytes: 0,
            device: Device::default(),
        };
        InodeInfo { attributes, xattrs: Vec::new() }
    }

    /// Creates an inode or overwrites a file, as another host would. The new version of an overwritten file
    /// keeps its identity.
    pub fn put(&mut self, directory: InodeId, name: &str, kind: InodeType) -> InodeId {
        let mut found = self.new_inode(kind);
        let inode = found.attributes.inode;
        let place = place(directory, name);
        let before = self.names.get(&place).and_then(|before| self.inodes.get(before));
        if let Some(before) = before.filter(|before| before.attributes.is_file() && kind == InodeType::File) {
            found.attributes.identity = before.attributes.identity;
        }
        self.inodes.insert(inode, found);
        self.names.insert(place, inode);
        inode
    }

    fn list(&self, directory: InodeId, after: &Bytes, plus: bool) -> Page {
        let rest = self.names.iter().filter(|(place, _)| place.directory == directory && place.name > *after);
        let mut entries: Vec<Listed> = rest
            .map(|(place, &inode)| Listed {
                name: place.name.clone(),
                inode,
                // If `plus` is not set, only inodes on the directory's own shard have attributes. Here, those
                // are the files.
                found: self.inodes.get(&inode).filter(|found| plus || found.attributes.is_file()).cloned(),
            })
            .collect();
        let ended = entries.len() <= self.page;
        entries.truncate(self.page);
        Page { entries, ended }
    }

    /// Updates a directory's times.
    fn touch(&mut self, directory: InodeId) {
        if let Some(found) = self.inodes.get_mut(&directory) {
            (found.attributes.mtime, found.attributes.changed_at) = (Time(self.made), Time(self.made));
        }
    }

    pub fn answer(&mut self, call: &Call) -> Result<Answer, Errno> {
        let inode_of = |names: &BTreeMap<NameInDir, InodeId>, place: &NameInDir| {
            names.get(place).copied().ok_or(Errno::NOENT)
        };
        let found =
            |inodes: &BTreeMap<InodeId, InodeInfo>, inode| inodes.get(&inode).cloned().ok_or(Errno::NOENT);
        let done = Answer::Done(Time(self.made));
        Ok(match call {
            Call::Lookup { place, open, .. } => {
                let found = found(&self.inodes, inode_of(&self.names, place)?)?;
                match open {
                    Some(_) if found.attributes.is_file() => Answer::Opened(found),
                    _ => Answer::Found(found),
                }
            }
            Call::Open { place: Some(place), .. } | Call::Named { place } => {
                Answer::Found(found(&self.inodes, inode_of(&self.names, place)?)?)
            }
            Call::Stat { inode, .. } | Call::Open { place: None, inode, .. } => {
                Answer::Found(found(&self.inodes, *inode)?)
            }
            Call::Root { time } => {
                let time = std::str::from_utf8(time).ok().and_then(|time| time.parse().ok());
                let at = Time(time.ok_or(Errno::NOENT)?);
                let root = found(&self.inodes, InodeId::ROOT)?;
                Answer::Root(Past { at, root }, Time(self.made))
            }
            Call::Snapshot { .. } => return Err(Errno::NOENT),
            Call::Snapshots => Answer::Snapshots(BTreeMap::new()),
            Call::Mounted => Answer::Found(found(&self.inodes, InodeId::ROOT)?),
            Call::CheckPath { directory, .. } if self.names.values().any(|inode| inode == directory) => done,
            Call::CheckPath { .. } => Answer::Gone(Time(self.made)),
            Call::MakeEggs { place, permissions } => {
                let place = place.clone();
                let what = New::Directory;
                self.answer(&Call::Make { place, what, permissions: permissions.clone() })?
            }
            Call::IsRenaming { thread, .. } => Answer::IsRenaming(RENAMERS.contains(thread)),
            Call::Number => {
                self.made += 1;
                Answer::Number((1 << 24) + self.made, Time(self.made))
            }
            Call::ReadLink { .. } => Answer::Target("target".into()),
            Call::List { directory, after, plus, .. } => Answer::Page(self.list(*directory, after, *plus)),
            Call::ListAhead { directory, next } => {
                let page = |directory| self.list(directory, &Bytes::new(), true);
                Answer::Pages(page(*directory), next.iter().map(|&next| (next, page(next))).collect())
            }
            Call::Make { place, what, permissions: NewPermissions { mode, owner, acls } } => {
                if self.names.contains_key(place) {
                    return Err(Errno::EXIST);
                }
                let mut found = self.new_inode(what.kind());
                found.xattrs.clone_from(acls);
                let attributes = &mut found.attributes;
                (attributes.mode, attributes.uid, attributes.gid) = (*mode, owner.uid, owner.gid);
                attributes.size = if let New::Link(target) = what { target.len() as u64 } else { 0 };
                attributes.data_bytes = attributes.size;
                if let New::SpecialFile(special, device) = what {
                    attributes.inode = attributes.inode.of_special_file(*special);
                    (attributes.identity, attributes.device) = (attributes.inode.0, *device);
                }
                let inode = attributes.inode;
                self.inodes.insert(inode, found);
                self.names.insert(place.clone(), inode);
                self.touch(place.directory);
                Answer::Made { inode, at: Time(self.made), is_exact: true }
            }
            Call::Remove { place, .. } => {
                self.names.remove(place).ok_or(Errno::NOENT)?;
                self.made += 1;
                self.touch(place.directory);
                Answer::Changed(Some(Time(self.made)))
            }
            Call::Rename { from, to, how, .. } => {
                let moved = inode_of(&self.names, from)?;
                match (how, self.names.get(to).copied()) {
                    (Renaming::Refuse, Some(_)) => return Err(Errno::EXIST),
                    (Renaming::Exchange, other) => {
                        self.names.insert(from.clone(), other.ok_or(Errno::NOENT)?);
                    }
                    _ => {
                        self.names.remove(from);
                    }
                }
                self.names.insert(to.clone(), moved);
                self.made += 1;
                self.touch(from.directory);
                self.touch(to.directory);
                Answer::Changed(Some(Time(self.made)))
            }
            Call::SetAttributes { inode, changes } => {
                let found = self.inodes.get_mut(inode).ok_or(Errno::NOENT)?;
                changes.apply(&mut found.attributes, Time(self.made));
                done
            }
            Call::SetXattr { inode, name, value, when } => {
                let xattrs = &mut self.inodes.get_mut(inode).ok_or(Errno::NOENT)?.xattrs;
                let is_there = xattrs.iter().any(|(known, _)| known == name);
                match when {
                    When::Missing if is_there => return Err(Errno::EXIST),
                    When::There if !is_there => return Err(Errno::NODATA),
                    _ => {}
                }
                xattrs.retain(|(known, _)| known != name);
                xattrs.push((name.clone(), value.clone()));
                done
            }
            Call::RemoveXattr { inode, name } => {
                self.inodes.get_mut(inode).ok_or(Errno::NOENT)?.xattrs.retain(|(known, _)| known != name);
                done
            }
            Call::SetAcl { .. } => done,
            Call::Link { .. } | Call::Whiteout { .. } => return Err(Errno::PERM),
            // The test decides the outcome of these calls.
            Call::Write { .. } | Call::Truncate { .. } | Call::GiveName { .. } | Call::Follow { .. } => done,
        })
    }
}

pub fn place(directory: InodeId, name: &str) -> NameInDir {
    NameInDir { directory, name: name.to_owned().into() }
}

/// A mount whose calls are answered when the test says so.
#[derive(Debug)]
pub struct World {
    pub cluster: Cluster,
    pub names: Names,
    pub now: Duration,
    /// Number of calls that were answered.
    pub calls: u32,
    /// Calls in flight.
    pub asked: BTreeMap<RequestId, Box<Question>>,
    pub replies: BTreeMap<RequestId, Result<Reply, Errno>>,
    /// Files that the shell has open.
    pub open: Vec<HandleId>,
    /// Lookups that the kernel has not forgotten yet.
    pub lookups: BTreeMap<NodeId, u64>,
    /// Files that are open for writing, in their initial state.
    pub writable: BTreeMap<NodeId, Writable>,
    /// Nodes whose writable handles are closed while their changes are being published.
    pub closed: Vec<NodeId>,
    pub notices: Vec<Notice>,
    requests: u64,
}

impl World {
    pub fn new() -> World {
        World::with(|_| {})
    }

    pub fn with(change: impl FnOnce(&mut Settings)) -> World {
        let mut settings = Settings {
            view: View::Now,
            read_only: false,
            uid: None,
            gid: None,
            owner: None,
            believed: BELIEVED,
        };
        change(&mut settings);
        let mut cluster = Cluster { page: 3, ..Cluster::default() };
        let mut root = cluster.new_inode(InodeType::Directory);
        (root.attributes.inode, root.attributes.identity) = (InodeId::ROOT, InodeId::ROOT.0);
        cluster.inodes.insert(InodeId::ROOT, root.clone());
        World {
            cluster,
            names: Names::new(settings, root, Duration::ZERO),
            now: Duration::ZERO,
            calls: 0,
            asked: BTreeMap::new(),
            replies: BTreeMap::new(),
            open: Vec::new(),
            lookups: BTreeMap::new(),
            writable: BTreeMap::new(),
            closed: Vec::new(),
            notices: Vec::new(),
            requests: 0,
        }
    }

    /// Begins a request of the kernel.
    pub fn begin(&mut self, request: Request) -> RequestId {
        self.requests += 1;
        let id = RequestId(self.requests);
        let outputs = self.names.step(Event::Asked { id, request }, self.now);
        self.perform(outputs);
        id
    }

    /// The cluster answers one call.
    pub fn answer(&mut self, id: RequestId) {
        let question = self.asked.remove(&id).expect("a call on its way");
        let answer = self.cluster.answer(&question.call);
        self.calls += 1;
        self.deliver(id, question, answer);
    }

    /// Delivers the cluster's answer to the mount.
    pub fn deliver(&mut self, id: RequestId, question: Box<Question>, answer: Result<Answer, Errno>) {
        match (&question.call, &answer) {
            (Call::Open { handle, .. }, Ok(_)) => self.open.push(*handle),
            (Call::Lookup { open: Some(handle), .. }, Ok(Answer::Opened(_))) => self.open.push(*handle),
            (Call::Write { file, handle, .. } | Call::Truncate { file, handle, .. }, Ok(_)) => {
                self.open.retain(|open| open != handle);
                self.writable.entry(file.node).or_insert_with(|| file.clone());
            }
            _ => {}
        }
        let outputs = self.names.step(Event::Answered { id, question, answer }, self.now);
        self.perform(outputs);
    }

    fn perform(&mut self, outputs: Vec<Output>) {
        for output in outputs {
            match output {
                Output::Reply { id, reply } => {
                    if let Ok(reply) = &reply {
                        self.take(reply);
                    }
                    assert!(self.replies.insert(id, reply).is_none(), "{id:?} is answered twice");
                }
                Output::Ask { id, question } => {
                    assert!(self.asked.insert(id, question).is_none(), "{id:?} has two calls");
                }
                Output::Close(handle) => self.open.retain(|open| *open != handle),
                Output::Release { node, .. } => self.closed.push(node),
                Output::Ended { node, first } => {
                    assert_eq!(self.writable.remove(&node).map(|file| file.first), Some(first));
                }
                Output::Follow { .. } => {}
                Output::Notice(notice) => self.notices.push(notice),
            }
        }
    }

    /// Counts the lookups in a reply, as the kernel does.
    fn take(&mut self, reply: &Reply) {
        let entries: Vec<&Entry> = match reply {
            Reply::Entry(entry) | Reply::Created(entry, _) => vec![entry],
            Reply::Names(names) => names.iter().filter_map(|named| named.entry.as_ref()).collect(),
            _ => Vec::new(),
        };
        for entry in entries {
            *self.lookups.entry(entry.shown.node).or_default() += 1;
        }
    }

    /// Runs a request to completion, answering all its calls.
    pub fn ask(&mut self, request: Request) -> Result<Reply, Errno> {
        let id = self.begin(request);
        while self.asked.contains_key(&id) {
            self.answer(id);
        }
        self.replies.remove(&id).expect("an answer")
    }

    pub fn try_lookup(&mut self, parent: NodeId, name: &str) -> Result<Entry, Errno> {
        match self.ask(Request::Lookup { parent, name: name.to_owned().into(), thread: 0 })? {
            Reply::Entry(entry) => Ok(entry),
            Reply::Missing(_) => Err(Errno::NOENT),
            reply => panic!("{reply:?}"),
        }
    }

    pub fn lookup(&mut self, parent: NodeId, name: &str) -> NodeId {
        self.try_lookup(parent, name).unwrap().shown.node
    }

    pub fn open(&mut self, node: NodeId) -> Result<(HandleId, bool), Errno> {
        self.open_as(node, Opening::default()).map(|opened| (opened.handle, opened.keep_pages))
    }

    pub fn open_as(&mut self, node: NodeId, how: Opening) -> Result<Opened, Errno> {
        match self.ask(Request::Open { node, how })? {
            Reply::Opened(opened) => Ok(opened),
            reply => panic!("{reply:?}"),
        }
    }

    pub fn create(&mut self, parent: NodeId, name: &str, how: Opening) -> Result<(Entry, Opened), Errno> {
        let name = name.to_owned().into();
        match self.ask(Request::Create { parent, name, by: creator(0o644), how })? {
            Reply::Created(entry, opened) => Ok((entry, opened)),
            reply => panic!("{reply:?}"),
        }
    }

    /// Reports the current state of a file that is open for writing, as the shell would.
    pub fn tell(&mut self, node: NodeId, found: InodeInfo, is_named: bool, must_reread: bool) {
        let first = self.writable[&node].first;
        self.report(Event::Written { node, first, found, is_named, must_reread });
    }

    pub fn report(&mut self, event: Event) {
        let outputs = self.names.step(event, self.now);
        self.perform(outputs);
    }

    /// Reports that the changes of all closed handles are published.
    pub fn release(&mut self) {
        while let Some(node) = self.closed.pop() {
            self.report(Event::Released { node });
        }
    }

    pub fn close(&mut self, handle: HandleId) {
        self.ask(Request::Close { handle }).unwrap();
    }

    pub fn make(&mut self, parent: NodeId, name: &str, what: New, mode: u32) -> Result<Entry, Errno> {
        let name = name.to_owned().into();
        match self.ask(Request::Make { parent, name, what, by: creator(mode) })? {
            Reply::Entry(entry) => Ok(entry),
            reply => panic!("{reply:?}"),
        }
    }

    pub fn chmod(&mut self, node: NodeId, mode: u32) -> Result<Reply, Errno> {
        self.ask(Request::SetAttributes { node, changes: Changes { mode: Some(mode), ..Changes::default() } })
    }

    /// Returns names and numbers from `offset` on, and the offset at which the listing continues.
    pub fn list(
        &mut self,
        handle: HandleId,
        offset: u64,
        room: u32,
        plus: bool,
    ) -> (Vec<(String, NodeId)>, u64) {
        let wanted = Wanted { offset, room, plus };
        let Reply::Names(names) = self.ask(Request::List { handle, wanted }).unwrap() else { panic!() };
        let next = names.last().map_or(offset, |named| named.offset);
        let name = |name: &Bytes| String::from_utf8(name.to_vec()).unwrap();
        (names.iter().map(|named| (name(&named.name), named.node)).collect(), next)
    }

    /// Makes the kernel forget all nodes, so that only the root is left (MT-13).
    pub fn forget_all(&mut self) {
        for (node, count) in std::mem::take(&mut self.lookups) {
            assert!(self.names.step(Event::Forgotten { node, count }, self.now).is_empty());
        }
    }
}
