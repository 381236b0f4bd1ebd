//! What a mount knows of names: the nodes that the kernel has, where each was found, and open directories.
//!
//! [`Names::step`] takes one event and says what to do. A request of the kernel is answered at once, or leads
//! to a call to the cluster; the answer to that call comes back with the request, so nothing is kept here of
//! requests that wait.
//!
//! A node stands for a file, not for a version: when a file is saved over, its node moves on to the new
//! version. It does so only if no handle is open, since programs that have read half of a version need the
//! rest of the same one (MT-10). Then the new version gets a node of its own, unless it has only grown
//! (`following`).
//!
//! While programs of this host write a file, the shell knows best how it is, and tells ([`Event::Written`]).
//! All who open it get the same node then, whichever version the cluster has.
//!
//! Replies say how long the kernel may believe them. A reply that was on its way while the same thing was
//! changed through this mount may be older than that change, and is believed for no time at all.

mod acls;
mod attributes;
mod dot_eggs;
mod exported;
mod following;
mod inherited;
mod link;
mod listing;
mod listing_cache;
mod lock_files;
mod locked;
mod lookup;
mod lookup_open;
mod lookup_prefetch;
mod make;
mod moved;
mod newest;
mod nodes;
mod open;
mod past;
mod reachable;
mod recent;
mod small_files;
mod unnamed;
mod walk;
mod writing;
mod xattrs;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use eggs_proto::InodeId;
use eggs_proto::acl::is_acl;

use crate::attributes::{Attributes, InodeInfo, View};
use crate::errno::Errno;
use crate::numbers::{Incarnation, NodeId};
use crate::request::{
    Answer, Call, Event, HandleId, Held, NameInDir, New, Output, Owner, Question, Reply, Request, RequestId,
    Shown,
};

pub use dot_eggs::EGGS_NAME;
pub use exported::{HandleCheck, Sighting};
pub use following::OpenVersion;
use listing::Listing;
use listing_cache::Kept;
use locked::Locked;
pub use locked::{BelievedDirectory, Doubted, Lockable};
use lookup_open::LookUp;
use lookup_prefetch::Nearby;
use moved::Moved;
use nodes::Nodes;
use open::Refused;
use past::Instants;
use reachable::Reachable;
pub use reachable::TRUSTED_FOR;
use recent::RecentNames;
use small_files::SmallFiles;
use walk::Walk;

/// The past does not change.
const PAST_BELIEVED: Duration = Duration::from_secs(24 * 3600);

/// What the options of a mount say.
#[derive(Debug, Clone, Copy)]
pub struct Settings {
    /// What the mountpoint shows.
    pub view: View,
    pub read_only: bool,
    /// Shown as the owner of everything.
    pub uid: Option<u32>,
    pub gid: Option<u32>,
    /// Set if the mount stands for one user of the cluster. New entries get this owner in place of the
    /// calling process's.
    pub owner: Option<Owner>,
    /// How long the kernel may believe names and attributes.
    pub believed: Duration,
}

/// The state of a mount's names.
#[derive(Debug)]
pub struct Names {
    settings: Settings,
    nodes: Nodes,
    /// Open files.
    opened: BTreeMap<HandleId, OpenFile>,
    listings: BTreeMap<HandleId, Listing>,
    last_handle: u64,
    incarnation: Incarnation,
    /// Of all nodes, if the mount is [`exported`].
    exported_generation: Option<u16>,
    /// Files of a former process that the kernel has asked about, and has not let go of yet ([`inherited`]).
    former_files: BTreeSet<NodeId>,
    /// Changes made through this mount.
    changes: u64,
    changed_names: RecentNames,
    /// What was at each place that is being removed.
    removing: BTreeMap<NameInDir, NodeId>,
    nearby: Nearby,
    kept: Kept,
    walk: Walk,
    small_files: SmallFiles,
    moved: Moved,
    /// The name whose change of attributes the kernel tries once more ([`newest`]).
    refused_change: Option<NameInDir>,
    reachable: Reachable,
    instants: Instants,
    locked: Locked,
    /// By thread: opens that the kernel tries once more ([`open`]).
    refused: BTreeMap<u32, Refused>,
    /// By thread: look-ups that an open may follow ([`lookup_open`]).
    look_ups: BTreeMap<u32, LookUp>,
    /// The time of this step.
    now: Duration,
    /// The outputs of this step so far.
    outputs: Vec<Output>,
}

#[derive(Debug)]
struct OpenFile {
    /// Of a file with hard links: the name by which it was opened.
    link: Option<NameInDir>,
    node: NodeId,
    writes: bool,
}

/// How a request goes on.
enum Next {
    Reply(Reply),
    Ask(Call),
    /// Asks, and keeps an earlier answer until then.
    Hold(Call, Box<Held>),
}

type Decision = Result<Next, Errno>;

/// How a call to the cluster has ended.
type Outcome = Result<Answer, Errno>;

/// For a call about an inode that the kernel has: ESTALE makes the kernel look the path up again.
fn stale_if_gone(errno: Errno) -> Errno {
    if errno == Errno::NOENT { Errno::STALE } else { errno }
}

impl Names {
    /// `root`: the directory that the mountpoint shows.
    pub fn new(settings: Settings, root: InodeInfo, now: Duration) -> Names {
        Names {
            settings,
            nodes: Nodes::new(settings.view, root, now + settings.believed),
            opened: BTreeMap::new(),
            listings: BTreeMap::new(),
            last_handle: 0,
            incarnation: Incarnation::default(),
            exported_generation: None,
            former_files: BTreeSet::new(),
            changes: 0,
            changed_names: RecentNames::default(),
            removing: BTreeMap::new(),
            nearby: Nearby::default(),
            kept: Kept::default(),
            walk: Walk::default(),
            small_files: SmallFiles::default(),
            moved: Moved::default(),
            refused_change: None,
            reachable: Reachable::default(),
            instants: Instants::default(),
            locked: Locked::default(),
            refused: BTreeMap::new(),
            look_ups: BTreeMap::new(),
            now,
            outputs: Vec::new(),
        }
    }

    /// Takes in what has happened. `now` is the time since any beginning.
    pub fn step(&mut self, event: Event, now: Duration) -> Vec<Output> {
        self.now = now;
        match event {
            Event::Asked { id, request } => {
                self.note_former_file(&request);
                let next = match self.check_before(&request) {
                    Some(call) => Ok(Next::Ask(call)),
                    None => self.begin(&request),
                };
                self.go_on(id, request, next);
            }
            Event::Answered { id, question, answer } => {
                let next = match question.call {
                    Call::Mounted | Call::CheckPath { .. } => self.have_checked(&question, answer),
                    Call::MakeEggs { .. } => self.have_made_eggs(&question, answer),
                    Call::Named { ref place } => self.change_named(place, &question, answer),
                    Call::ListAhead { directory, .. } => self.have_listed_ahead(directory, &question, answer),
                    Call::GiveName { node, ref place } => {
                        self.have_given_name(node, place, &question, answer)
                    }
                    _ => self.check_after(&question, answer),
                };
                self.go_on(id, question.request, next);
            }
            Event::Forgotten { node, count } => self.forgotten(node, count),
            Event::Undelivered(reply) => self.take_back(reply),
            Event::Written { node, first, found, is_named, must_reread } => {
                self.written((node, first), found, is_named, must_reread);
            }
            Event::Released { node } => self.close_node(node),
            Event::Unmounted => {
                let open: Vec<HandleId> = self.opened.keys().copied().collect();
                open.into_iter().for_each(|handle| self.let_go(handle));
            }
        }
        std::mem::take(&mut self.outputs)
    }

    fn go_on(&mut self, id: RequestId, request: Request, next: Decision) {
        self.note_stale_open(&request, &next);
        let ask = |call, held| {
            let question = Question { request, call, asked: self.changes, asked_at: self.now, held };
            Output::Ask { id, question: Box::new(question) }
        };
        self.outputs.push(match next {
            Ok(Next::Reply(reply)) => Output::Reply { id, reply: Ok(reply) },
            Ok(Next::Ask(call)) => ask(call, None),
            Ok(Next::Hold(call, held)) => ask(call, Some(held)),
            Err(errno) => Output::Reply { id, reply: Err(errno) },
        });
    }

    fn begin(&mut self, request: &Request) -> Decision {
        if let Some(step) = self.make_eggs(request) {
            return step;
        }
        match request {
            Request::Lookup { parent, name, .. } if name == "." => self.lookup_itself(*parent),
            Request::Lookup { parent, name, thread } => self.lookup(*parent, name, *thread),
            Request::Attributes { node } => self.attributes(*node),
            Request::SetAttributes { node, .. }
            | Request::SetXattr { node, .. }
            | Request::SetAcl { node, .. }
            | Request::RemoveXattr { node, .. } => self.change(*node, request),
            Request::ReadLink { node } => self.read_link(*node),
            Request::Make { parent, name, what, by } => self.make(*parent, name, what.clone(), *by),
            Request::Remove { parent, name, is_directory } => self.remove(*parent, name, *is_directory),
            Request::Rename { from, to, how, thread, .. } => {
                self.moved.have_passed(*thread);
                self.rename(from, to, *how)
            }
            Request::Xattr { node, name, room } if is_acl(name) => self.acl(*node, name, *room),
            Request::Xattr { node, .. } | Request::Xattrs { node, .. } => self.xattrs(*node, request),
            Request::Open { node, how } => self.open(*node, *how),
            Request::Create { parent, name, by, .. } => self.make(*parent, name, New::File, *by),
            Request::CreateUnnamed { parent, .. } => self.to_change(*parent).map(|_| Next::Ask(Call::Number)),
            Request::Link { node, parent, name } if self.is_unnamed(*node) => {
                Ok(Next::Ask(Call::GiveName { node: *node, place: self.place_to_change(*parent, name)? }))
            }
            Request::Link { node, parent, name } => self.link(*node, *parent, name),
            Request::Truncate { node, thread, .. } => self.truncate(*node, *thread),
            Request::OpenDirectory { node } => self.open_directory(*node),
            Request::List { handle, wanted } => self.list(*handle, *wanted),
            Request::Close { handle } => {
                self.have_read_past(*handle);
                self.let_go(*handle);
                Ok(Next::Reply(Reply::Done))
            }
        }
    }

    fn answered(&mut self, question: &Question, answer: Outcome) -> Decision {
        match &question.request {
            Request::Lookup { .. } => self.looked_up(question, answer),
            Request::Attributes { node } => self.have_attributes(*node, question, answer),
            Request::SetAttributes { node, .. } => self.have_set_attributes(*node, question, answer),
            Request::ReadLink { .. } => match answer? {
                Answer::Target(target) => Ok(Next::Reply(Reply::Data(target))),
                _ => Err(Errno::IO),
            },
            Request::Make { parent, .. } => {
                Ok(Next::Reply(Reply::Entry(self.made(*parent, question, answer)?)))
            }
            Request::Link { parent, .. } => self.have_linked(*parent, question, answer),
            Request::Remove { parent, .. } => self.have_removed(*parent, question, answer),
            Request::Rename { from, to, .. } => self.have_renamed((from.0, to.0), question, answer),
            Request::Xattr { node, .. } | Request::Xattrs { node, .. } => {
                self.have_xattrs(*node, question, answer)
            }
            Request::SetXattr { node, .. } | Request::RemoveXattr { node, .. } => {
                self.have_changed_xattrs(*node, answer)
            }
            Request::SetAcl { node, .. } => self.have_set_acl(*node, question, answer),
            Request::Open { node, how } => self.have_opened(*node, *how, question, answer),
            Request::Create { parent, how, .. } => self.have_created(*parent, *how, question, answer),
            Request::CreateUnnamed { .. } => self.have_created_unnamed(question, answer),
            Request::Truncate { node, .. } => self.have_truncated(*node, question, answer),
            Request::List { handle, wanted } => self.have_listed(*handle, *wanted, question, answer),
            // These are answered at once.
            Request::OpenDirectory { .. } | Request::Close { .. } => Err(Errno::IO),
        }
    }

    /// The kernel did not get a reply, so it will not let go of what was in it.
    fn take_back(&mut self, reply: Reply) {
        match reply {
            Reply::Entry(entry) => self.nodes.forget(entry.shown.node, 1),
            Reply::Created(entry, opened) => {
                self.let_go(opened.handle);
                self.nodes.forget(entry.shown.node, 1);
            }
            Reply::Opened(opened) => self.let_go(opened.handle),
            Reply::Names(names) => {
                let entries = names.iter().filter_map(|named| named.entry.as_ref());
                entries.for_each(|entry| self.nodes.forget(entry.shown.node, 1));
            }
            Reply::Done
            | Reply::Missing(_)
            | Reply::Attributes(_)
            | Reply::Data(_)
            | Reply::Blocked(_)
            | Reply::Length(_)
            | Reply::Offset(_)
            | Reply::Written(_)
            | Reply::Space { .. } => {}
        }
    }

    fn next_handle(&mut self) -> HandleId {
        self.last_handle += 1;
        HandleId(self.last_handle)
    }

    fn believed_in(&self, view: View) -> Duration {
        match view {
            View::At(_) => PAST_BELIEVED,
            View::Now | View::Dead => self.settings.believed,
        }
    }

    /// The attributes of a node as programs see them.
    fn show(&self, node: NodeId, attributes: Attributes, believed: Duration) -> Shown {
        let removed = self.nodes.get(node).is_some_and(|node| node.removed);
        let attributes = Attributes {
            uid: self.settings.uid.unwrap_or(attributes.uid),
            gid: self.settings.gid.unwrap_or(attributes.gid),
            ..attributes
        };
        // A publication sets the time of the last change, and the kernel asks for nothing after a close.
        let is_written = self.nodes.get(node).is_some_and(|node| node.written.is_some());
        let believed = if is_written { Duration::ZERO } else { believed };
        let generation = if attributes.is_directory() { 0 } else { self.incarnation.0 };
        let generation = self.exported_generation.filter(|_| node != NodeId::ROOT).unwrap_or(generation);
        // 1 for a directory says that its subdirectories are not counted.
        let least = u32::from(self.nodes.get(node).is_some_and(|node| node.view != View::Now));
        let links = attributes.links.map_or(u32::from(!removed), |links| links.names.max(least));
        Shown { node, generation, attributes, links, believed }
    }

    /// The path of a node below the mountpoint, for people.
    pub fn path(&self, node: NodeId) -> String {
        self.nodes.path(node)
    }

    /// The path of a name below the mountpoint, for people.
    pub fn path_at(&self, place: &NameInDir) -> String {
        let directory = self.nodes.of_inode(View::Now, place.directory).map(|node| self.path(node));
        let name = String::from_utf8_lossy(&place.name);
        format!("{}/{name}", directory.unwrap_or_default().trim_end_matches('/'))
    }

    /// The names that led from the mountpoint to a directory, if all of them are known.
    pub fn way_to(&self, directory: InodeId) -> Option<Vec<bytes::Bytes>> {
        self.nodes.way(self.node_of(directory)?)
    }

    pub fn node_of(&self, directory: InodeId) -> Option<NodeId> {
        self.nodes.of_inode(View::Now, directory)
    }

    /// Passes the limit of the nodes through `scale`, for hosts with little memory.
    pub fn scale_memory(&mut self, scale: fn(usize) -> usize) {
        self.nodes.count_max = scale(self.nodes.count_max);
    }

    /// How long the kernel believes a name.
    pub fn believed(&self) -> Duration {
        self.settings.believed
    }

    /// The directory whose quotas `df` shows for a node. In the past and in `.eggs`, that is the mounted one.
    pub fn directory_for_space(&self, node: NodeId) -> InodeId {
        let directory = self.nodes.get(node).filter(|node| node.view == View::Now).and_then(|node| {
            if node.inode().is_directory() { Some(node.inode()) } else { Some(node.name()?.directory) }
        });
        directory.unwrap_or(self.nodes.root_inode())
    }

    /// The size of an open file.
    pub fn size(&self, node: NodeId) -> u64 {
        self.nodes.get(node).map_or(0, |node| node.attributes.size)
    }

    /// The same without holes.
    pub fn data_bytes(&self, node: NodeId) -> u64 {
        self.nodes.get(node).map_or(0, |node| node.attributes.data_bytes)
    }

    /// Its permission bits.
    pub fn mode(&self, node: NodeId) -> u32 {
        self.nodes.get(node).map_or(0, |node| node.attributes.mode)
    }

    /// Its group, as programs see it.
    pub fn gid(&self, node: NodeId) -> Option<u32> {
        self.settings.gid.or(self.nodes.get(node).map(|node| node.attributes.gid))
    }

    /// A file handle outlasts its mount, and must not name what the next one gives the same number. Must come
    /// before the first step.
    pub fn skip_own_numbers(&mut self, random: u32) {
        self.nodes.own.skip(random);
    }

    /// How many nodes the kernel has, the root included.
    pub fn count(&self) -> usize {
        self.nodes.count()
    }
}
