//! The mount's namespace state: the nodes that the kernel has, where each was found, and open directories.
//!
//! [`Names::step`] takes one event and returns what to do. A kernel request is either answered immediately or
//! leads to a call to the cluster. The reply to that call comes back together with the request, so waiting
//! requests need no state here.
//!
//! A node represents a file, not a version: when the file is overwritten, its node moves to the new version.
//! This happens only if no handle is open, because a program that has read half of a version needs the rest
//! of the same one (MT-10). Otherwise the new version gets its own node, unless the file has only grown
//! (`following`).
//!
//! While programs on this host write a file, the I/O shell has its most recent state and reports it
//! ([`Event::Written`]). Every open then gets the same node, whichever version the cluster has.
//!
//! Replies say how long the kernel may cache them. A reply that was in flight while the same object was
//! changed through this mount may predate that change, so it is not cached at all.

mod acls;
mod attributes;
mod dot_eggs;
mod exported;
mod following;
mod inherited;
mod link;
mod link_count;
mod listing;
mod listing_cache;
mod listing_seek;
mod lock_files;
mod locked;
mod lookup;
mod lookup_open;
mod make;
mod moved;
mod newest;
mod nodes;
mod offsets;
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
    Answer, Call, DeferredAnswer, Event, HandleId, NameInDir, New, Output, Owner, Question, Reply, Request,
    RequestId, Shown,
};

pub use dot_eggs::EGGS_NAME;
pub use exported::{FileObservation, HandleCheck};
pub use following::OpenVersion;
use listing::DirHandleListing;
use listing_cache::LargeListingCache;
use locked::Locked;
pub use locked::{BelievedName, Doubted, Lockable};
use lookup_open::ThreadLookup;
use moved::RemoteRenameTracker;
use nodes::Nodes;
use offsets::CookieNames;
use open::RefusedOpen;
use past::Instants;
use reachable::Reachable;
pub use reachable::TRUSTED_FOR;
use recent::RecentNames;
use small_files::SmallFiles;
use walk::TreeWalkPrefetcher;

/// How long the kernel may cache historical views, which never change.
const HISTORY_TTL: Duration = Duration::from_secs(24 * 3600);

/// Mount options.
#[derive(Debug, Clone, Copy)]
pub struct Settings {
    /// The view that the mountpoint shows.
    pub view: View,
    pub read_only: bool,
    /// If set, the owner shown for every file and directory.
    pub uid: Option<u32>,
    pub gid: Option<u32>,
    /// Set if the mount acts as one user of the cluster. New entries get this owner instead of the calling
    /// process's.
    pub owner: Option<Owner>,
    /// How long the kernel may cache names and attributes.
    pub believed: Duration,
}

/// The namespace state of a mount.
#[derive(Debug)]
pub struct Names {
    settings: Settings,
    nodes: Nodes,
    /// Open files.
    opened: BTreeMap<HandleId, OpenFileEntry>,
    listings: BTreeMap<HandleId, DirHandleListing>,
    cookies: CookieNames,
    last_handle: u64,
    incarnation: Incarnation,
    /// The generation of all nodes, if the mount is [`exported`].
    exported_generation: Option<u16>,
    /// Files from an earlier mount process that the kernel has asked about and not yet forgotten
    /// ([`inherited`]).
    former_files: BTreeSet<NodeId>,
    /// Number of changes made through this mount.
    changes: u64,
    changed_names: RecentNames,
    /// For each name whose removal is in progress, the node that the name pointed to.
    removing: BTreeMap<NameInDir, NodeId>,
    kept: LargeListingCache,
    walk: TreeWalkPrefetcher,
    small_files: SmallFiles,
    moved: RemoteRenameTracker,
    /// The name for which the kernel is retrying an attribute change ([`newest`]).
    refused_change: Option<NameInDir>,
    reachable: Reachable,
    instants: Instants,
    locked: Locked,
    /// Opens that the kernel is retrying, by thread ([`open`]).
    refused: BTreeMap<u32, RefusedOpen>,
    /// Lookups that may be followed by an open, by thread ([`lookup_open`]).
    look_ups: BTreeMap<u32, ThreadLookup>,
    /// The time of this step.
    now: Duration,
    /// The outputs of this step so far.
    outputs: Vec<Output>,
}

#[derive(Debug)]
struct OpenFileEntry {
    /// For a file with hard links, the name by which it was opened.
    link: Option<NameInDir>,
    node: NodeId,
    writes: bool,
}

/// The next step in handling a request.
enum RequestStep {
    Reply(Reply),
    Ask(Call),
    /// Calls the cluster, and defers the handling of an earlier answer until that call returns.
    Hold(Call, Box<DeferredAnswer>),
}

type Decision = Result<RequestStep, Errno>;

/// The result of a call to the cluster.
type Outcome = Result<Answer, Errno>;

/// Maps ENOENT to ESTALE, for calls about an inode that the kernel has cached. ESTALE makes the kernel look
/// the path up again.
fn stale_if_gone(errno: Errno) -> Errno {
    if errno == Errno::NOENT { Errno::STALE } else { errno }
}

impl Names {
    /// Creates the state for a mount whose mountpoint shows the directory `root`.
    pub fn new(settings: Settings, root: InodeInfo, now: Duration) -> Names {
        Names {
            settings,
            nodes: Nodes::new(settings.view, root, now + settings.believed),
            opened: BTreeMap::new(),
            listings: BTreeMap::new(),
            cookies: CookieNames::default(),
            last_handle: 0,
            incarnation: Incarnation::default(),
            exported_generation: None,
            former_files: BTreeSet::new(),
            changes: 0,
            changed_names: RecentNames::default(),
            removing: BTreeMap::new(),
            kept: LargeListingCache::default(),
            walk: TreeWalkPrefetcher::default(),
            small_files: SmallFiles::default(),
            moved: RemoteRenameTracker::default(),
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

    /// Processes one event. `now` is the time since an arbitrary fixed start.
    pub fn step(&mut self, event: Event, now: Duration) -> Vec<Output> {
        self.now = now;
        match event {
            Event::Asked { id, request } => {
                self.note_former_file(&request);
                let next = match self.check_before(&request) {
                    Some(call) => Ok(RequestStep::Ask(call)),
                    None => self.begin(&request),
                };
                self.go_on(id, request, next);
            }
            Event::Answered { id, question, answer } => {
                let next = match question.call {
                    Call::Mounted | Call::CheckPath { .. } => self.have_checked(&question, answer),
                    Call::MakeEggs { .. } => self.have_made_eggs(&question, answer),
                    Call::Named { ref place } => match question.request {
                        Request::Attributes { node } => self.have_counted_links(node, &question, answer),
                        _ => self.change_named(place, &question, answer),
                    },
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
        let next = if let Request::Lookup { parent, .. } = request {
            self.below_stand_in(parent, next)
        } else {
            next
        };
        let ask = |call, held| {
            let question = Question { request, call, asked: self.changes, asked_at: self.now, held };
            Output::Ask { id, question: Box::new(question) }
        };
        self.outputs.push(match next {
            Ok(RequestStep::Reply(reply)) => Output::Reply { id, reply: Ok(reply) },
            Ok(RequestStep::Ask(call)) => ask(call, None),
            Ok(RequestStep::Hold(call, held)) => ask(call, Some(held)),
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
            Request::Attributes { node } => self.count_links(*node),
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
            Request::CreateUnnamed { parent, .. } => {
                self.to_change(*parent).map(|_| RequestStep::Ask(Call::Number))
            }
            Request::Link { node, parent, name } if self.is_unnamed(*node) => {
                Ok(RequestStep::Ask(Call::GiveName {
                    node: *node,
                    place: self.place_to_change(*parent, name)?,
                }))
            }
            Request::Link { node, parent, name } => self.link(*node, *parent, name),
            Request::Truncate { node, thread, .. } => self.truncate(*node, *thread),
            Request::OpenDirectory { node } => self.open_directory(*node),
            Request::List { handle, wanted } => self.list(*handle, *wanted),
            Request::Close { handle } => {
                self.have_read_past(*handle);
                self.let_go(*handle);
                Ok(RequestStep::Reply(Reply::Done))
            }
        }
    }

    fn answered(&mut self, question: &Question, answer: Outcome) -> Decision {
        match &question.request {
            Request::Lookup { .. } => self.looked_up(question, answer),
            Request::Attributes { node } => self.have_attributes(*node, question, answer),
            Request::SetAttributes { node, .. } => self.have_set_attributes(*node, question, answer),
            Request::ReadLink { .. } => match answer? {
                Answer::Target(target) => Ok(RequestStep::Reply(Reply::Data(target))),
                _ => Err(Errno::IO),
            },
            Request::Make { parent, .. } => {
                Ok(RequestStep::Reply(Reply::Entry(self.made(*parent, question, answer)?)))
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
            // These requests are answered without a call to the cluster.
            Request::OpenDirectory { .. } | Request::Close { .. } => Err(Errno::IO),
        }
    }

    /// Undoes a reply that the kernel did not receive, because the kernel will never release the lookups and
    /// handles in it.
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

    fn ttl_for(&self, view: View) -> Duration {
        match view {
            View::At(_) => HISTORY_TTL,
            View::Now | View::Dead => self.settings.believed,
        }
    }

    /// Returns the attributes of a node as programs see them.
    fn show(&self, node: NodeId, attributes: Attributes, believed: Duration) -> Shown {
        let removed = self.nodes.get(node).is_some_and(|node| node.removed);
        let attributes = Attributes {
            uid: self.settings.uid.unwrap_or(attributes.uid),
            gid: self.settings.gid.unwrap_or(attributes.gid),
            ..attributes
        };
        // Do not let the kernel cache the attributes of a file that is being written: publishing it updates
        // the change time, and the kernel does not refresh attributes after a close.
        let is_written = self.nodes.get(node).is_some_and(|node| node.written.is_some());
        let believed = if is_written { Duration::ZERO } else { believed };
        let generation = if attributes.is_directory() { 0 } else { self.incarnation.0 };
        let generation = self.exported_generation.filter(|_| node != NodeId::ROOT).unwrap_or(generation);
        // For a directory, a link count of 1 means that subdirectories are not counted.
        let least = u32::from(self.nodes.get(node).is_some_and(|node| node.view != View::Now));
        let links = attributes.links.map_or(u32::from(!removed), |links| links.names.max(least));
        let following = self.nodes.get(node).and_then(|node| node.following.as_ref());
        let links = if following.is_some_and(|following| following.is_unlinked) { 0 } else { links };
        Shown { node, generation, attributes, links, believed }
    }

    /// Returns the human-readable path of a node, relative to the mountpoint.
    pub fn path(&self, node: NodeId) -> String {
        self.nodes.path(node)
    }

    /// Returns the human-readable path of a name, relative to the mountpoint.
    pub fn path_at(&self, place: &NameInDir) -> String {
        let directory = self.nodes.of_inode(View::Now, place.directory).map(|node| self.path(node));
        let name = String::from_utf8_lossy(&place.name);
        format!("{}/{name}", directory.unwrap_or_default().trim_end_matches('/'))
    }

    /// Returns the path components from the mountpoint to a directory, if all of them are known.
    pub fn way_to(&self, directory: InodeId) -> Option<Vec<bytes::Bytes>> {
        self.nodes.way(self.node_of(directory)?)
    }

    pub fn node_of(&self, directory: InodeId) -> Option<NodeId> {
        self.nodes.of_inode(View::Now, directory)
    }

    /// Adjusts the node limit with `scale`, for hosts with little memory.
    pub fn scale_memory(&mut self, scale: fn(usize) -> usize) {
        self.nodes.count_max = scale(self.nodes.count_max);
    }

    /// Returns whether the mount refuses all changes, whatever flags the kernel has for it.
    pub fn is_read_only(&self) -> bool {
        self.settings.read_only || self.settings.view != View::Now
    }

    /// Returns how long the kernel caches a name.
    pub fn believed(&self) -> Duration {
        self.settings.believed
    }

    /// Returns the directory whose quotas `df` shows for a node. For historical views and `.eggs`, this is
    /// the mounted directory.
    pub fn directory_for_space(&self, node: NodeId) -> InodeId {
        let directory = self.nodes.get(node).filter(|node| node.view == View::Now).and_then(|node| {
            if node.inode().is_directory() { Some(node.inode()) } else { Some(node.name()?.directory) }
        });
        directory.unwrap_or(self.nodes.root_inode())
    }

    /// Returns the size of an open file.
    pub fn size(&self, node: NodeId) -> u64 {
        self.nodes.get(node).map_or(0, |node| node.attributes.size)
    }

    /// Returns the size of an open file, excluding holes.
    pub fn data_bytes(&self, node: NodeId) -> u64 {
        self.nodes.get(node).map_or(0, |node| node.attributes.data_bytes)
    }

    /// Returns a node's permission bits.
    pub fn mode(&self, node: NodeId) -> u32 {
        self.nodes.get(node).map_or(0, |node| node.attributes.mode)
    }

    /// Returns a node's group, as programs see it.
    pub fn gid(&self, node: NodeId) -> Option<u32> {
        self.settings.gid.or(self.nodes.get(node).map(|node| node.attributes.gid))
    }

    /// Skips a random amount of the node numbers that this mount allocates itself. A file handle outlives its
    /// mount, and must not refer to whatever the next mount gives the same number. Must be called before the
    /// first step.
    pub fn skip_own_numbers(&mut self, random: u32) {
        self.nodes.own.skip(random);
    }

    /// Returns the number of nodes that the kernel references, including the root.
    pub fn count(&self) -> usize {
        self.nodes.count()
    }
}
