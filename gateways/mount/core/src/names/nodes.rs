//! The nodes that the kernel references, and the name under which each was found (MT-13).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use eggs_proto::{InodeId, InodeType};

use super::FileObservation;
use super::following::Following;
use crate::attributes::{Attributes, InodeInfo, View, Xattrs};
use crate::numbers::{Incarnation, NodeId, OwnNumbers, number};
use crate::request::{HandleId, NameInDir, Notice, Writable};

/// Above this many nodes, each new node makes the mount ask the kernel to forget some others. A node takes
/// about 400 bytes here, and more in the kernel.
const NODES_MAX: usize = 1_000_000;
/// Number of eviction candidates examined for each new node, when there are too many nodes.
const EVICTION_SCAN_NODES: usize = 4;
/// Maximum number of components in a human-readable path.
const PATH_NAMES_MAX: usize = 256;
/// Maximum number of names remembered for an open file with hard links.
const LINKS_MAX: usize = 64;

/// A file, directory or link that the kernel references.
#[derive(Debug)]
pub(super) struct KernelNode {
    pub view: View,
    /// The attributes that the cluster last reported. Their inode is the version that the node represents.
    pub attributes: Attributes,
    pub xattrs: Xattrs,
    /// When the cached attributes expire.
    pub known_until: Duration,
    /// The mount's change counter at the last change through this mount that affected an attribute.
    pub changed: u64,
    /// Where the node was found, or `None` if no name is known to point to it.
    pub place: Option<NameInDir>,
    /// Where the node was last seen, while `place` is `None`. The cluster can use this to find out what
    /// happened to the file.
    pub last_place: Option<Box<NameInDir>>,
    /// For a file with hard links, the names by which it was found while open, with the latest last. The
    /// `place` of such a file is in its hidden directory (anchor).
    links: Vec<NameInDir>,
    /// The mount's change counter when the cluster was last asked for the link count.
    counted: u64,
    /// The mount's change counter when the file was given a hard link. Cleared once the cluster has been
    /// asked about the file again.
    pub linked: Option<u64>,
    /// When the kernel last received a cacheable name for this node.
    pub named_at: Option<Duration>,
    /// Whether the node is a second node of a directory, which exists only for a rename ([`super::moved`]).
    pub is_stand_in: bool,
    /// Whether the node's name was removed through this mount.
    pub removed: bool,
    /// The version whose pages the kernel may have cached (MT-10).
    pub pages: Option<InodeId>,
    /// Whether the kernel may have cached an outdated size or name.
    pub has_news: bool,
    /// Whether the task that writes the file has found that the file lost its name. The kernel may not know
    /// that yet.
    pub has_lost_name: bool,
    /// If the file is open for writing, the handle that first opened it for writing.
    pub written: Option<HandleId>,
    /// State for following newer versions, present while the file is open.
    pub following: Option<Box<Following>>,
    lookups: u64,
    /// Number of handles. A writable handle counts until the data written through it is published.
    pub handles: u64,
}

impl KernelNode {
    pub fn inode(&self) -> InodeId {
        self.attributes.inode
    }

    pub fn info(&self) -> InodeInfo {
        InodeInfo { attributes: self.attributes, xattrs: self.xattrs.clone() }
    }

    /// Returns the node's user-visible name. For a file with hard links, this differs from `place`, which is
    /// in a hidden directory.
    pub fn name(&self) -> Option<&NameInDir> {
        self.place.as_ref().map(|place| self.links.last().unwrap_or(place))
    }

    /// Returns whether programs on this host are writing a version of the same file.
    pub fn is_written_as(&self, other: &Attributes) -> bool {
        self.written.is_some() && self.is_same_file(other)
    }

    /// Returns whether a version reported by the cluster may be older than what programs on this host have
    /// written since the request was sent.
    fn is_newer_than(&self, other: &Attributes, asked: u64) -> bool {
        (self.written.is_some() || (self.changed > asked && !self.is_superseded()))
            && self.is_same_file(other)
    }

    /// Sets the directory and name at which the node is recorded, and returns the previous ones.
    fn set_place(&mut self, place: Option<NameInDir>) -> Option<NameInDir> {
        self.last_place = if place.is_none() { self.place.clone().map(Box::new) } else { None };
        std::mem::replace(&mut self.place, place)
    }

    /// Records that the file has lost its last name. `change` is the mount's change counter for this change.
    pub fn lose_last_name(&mut self, change: u64) {
        (self.removed, self.changed, self.counted) = (true, change, change);
        if let Some(links) = &mut self.attributes.links {
            links.names = 0;
        }
    }

    pub fn is_same_file(&self, other: &Attributes) -> bool {
        other.is_file() && self.attributes.is_file() && self.attributes.identity == other.identity
    }

    /// Stores newer hard link information. It is always accepted: a file never loses its hidden directory
    /// (anchor), and its link count can change regardless of who is writing it.
    pub fn learn_links(&mut self, found: &Attributes, asked: u64) {
        if found.links.is_some() && asked >= self.counted {
            self.attributes.links = found.links;
            self.counted = asked;
        }
    }

    /// Stores metadata from the cluster. Returns false, and keeps the current attributes, if the node was
    /// changed through this mount since the request was sent.
    pub fn learn(&mut self, found: InodeInfo, asked: u64, until: Duration) -> bool {
        self.linked.take_if(|linked| *linked <= asked);
        self.learn_links(&found.attributes, asked);
        if self.written.is_some() {
            // The cluster does not know about the local writes yet.
            return true;
        }
        let is_new = self.changed <= asked;
        if is_new {
            let attributes = Attributes { links: self.attributes.links, ..found.attributes };
            (self.attributes, self.xattrs, self.known_until) = (attributes, found.xattrs, until);
        }
        is_new
    }
}

/// The node that a lookup resolved to.
#[derive(Debug, Clone)]
pub(super) struct FoundNode {
    pub id: NodeId,
    pub attributes: Attributes,
    /// Whether the attributes were not changed through this mount since the cluster was asked.
    pub is_new: bool,
    /// The node's previous name, which the kernel may still have cached.
    pub former: Option<NameInDir>,
}

/// All nodes, indexed by node number, by inode, and by directory and name.
#[derive(Debug)]
pub(super) struct Nodes {
    /// The view in which node numbers are derived from file identities.
    view: View,
    nodes: BTreeMap<NodeId, KernelNode>,
    by_inode: BTreeMap<(View, InodeId), NodeId>,
    by_place: BTreeMap<(View, NameInDir), NodeId>,
    by_link: BTreeMap<(View, NameInDir), NodeId>,
    /// Nodes whose names were sent to the kernel since the cluster last granted a lock.
    pub named: BTreeSet<NodeId>,
    pub own: OwnNumbers,
    /// Observed file locations. Only an exported mount collects them.
    pub observations: Option<Vec<FileObservation>>,
    /// The mount asks the kernel to forget files when it has more nodes than this.
    pub count_max: usize,
    /// Where the scan for nodes to evict continues.
    eviction_cursor: NodeId,
    /// The mount's change counter at the last change that may have added or removed a hard link.
    last_link_change: u64,
}

impl Nodes {
    pub fn new(view: View, root: InodeInfo, known_until: Duration) -> Nodes {
        let by_inode = BTreeMap::from([((view, root.attributes.inode), NodeId::ROOT)]);
        let mut nodes = Nodes {
            view,
            nodes: BTreeMap::new(),
            by_inode,
            by_place: BTreeMap::new(),
            by_link: BTreeMap::new(),
            named: BTreeSet::new(),
            own: OwnNumbers::default(),
            observations: None,
            count_max: NODES_MAX,
            eviction_cursor: NodeId::ROOT,
            last_link_change: 0,
        };
        nodes.insert(NodeId::ROOT, view, root, known_until);
        nodes
    }

    /// Returns the root as the cluster last described it. The root node is never forgotten.
    pub fn root(&self) -> InodeInfo {
        self.nodes[&NodeId::ROOT].info()
    }

    pub fn root_inode(&self) -> InodeId {
        self.nodes[&NodeId::ROOT].inode()
    }

    /// Points the root node at the directory that now has the mounted path.
    pub fn move_root(&mut self, found: InodeInfo, asked: u64, until: Duration) {
        let Some(root) = self.nodes.get_mut(&NodeId::ROOT) else { return };
        let before = root.inode();
        let after = found.attributes.inode;
        if before != after {
            // Earlier local changes applied to the previous directory.
            root.changed = 0;
        }
        root.learn(found, asked, until);
        self.stand_for(NodeId::ROOT, self.view, before, after);
    }

    /// Points a directory node at another inode, whose attributes are not known yet.
    pub fn set_inode(&mut self, id: NodeId, inode: InodeId) {
        let Some(node) = self.nodes.get_mut(&id) else { return };
        let view = node.view;
        let before = node.inode();
        (node.attributes.inode, node.known_until) = (inode, Duration::ZERO);
        self.stand_for(id, view, before, inode);
    }

    /// Records that a name was linked, removed or replaced, which may affect the link count of any file with
    /// hard links.
    pub fn recount(&mut self, change: u64) {
        self.last_link_change = change;
    }

    pub fn must_recount(&self, node: &KernelNode) -> bool {
        let may_differ = node.attributes.links.is_some() && node.counted < self.last_link_change;
        node.view == View::Now && (may_differ || node.linked.is_some())
    }

    pub fn count(&self) -> usize {
        self.nodes.len()
    }

    pub fn get(&self, node: NodeId) -> Option<&KernelNode> {
        self.nodes.get(&node)
    }

    pub fn get_mut(&mut self, node: NodeId) -> Option<&mut KernelNode> {
        self.nodes.get_mut(&node)
    }

    pub fn of_inode(&self, view: View, inode: InodeId) -> Option<NodeId> {
        self.by_inode.get(&(view, inode)).copied()
    }

    fn insert(&mut self, id: NodeId, view: View, found: InodeInfo, known_until: Duration) {
        let InodeInfo { attributes, xattrs } = found;
        let node = KernelNode {
            view,
            attributes,
            xattrs,
            known_until,
            changed: 0,
            place: None,
            last_place: None,
            links: Vec::new(),
            counted: 0,
            linked: None,
            named_at: None,
            is_stand_in: false,
            removed: false,
            pages: None,
            has_news: false,
            has_lost_name: false,
            written: None,
            following: None,
            lookups: 0,
            handles: 0,
        };
        self.nodes.insert(id, node);
    }

    /// Returns the node for a lookup result, with its lookup count incremented. `place` is where it was
    /// found, or `None` if it may have moved since. `asked` is the mount's change counter when the cluster
    /// was asked.
    pub fn found(
        &mut self,
        view: View,
        place: Option<NameInDir>,
        found: InodeInfo,
        asked: u64,
        until: Duration,
    ) -> FoundNode {
        let attributes = found.attributes;
        let known = self.of_inode(view, attributes.inode).or_else(|| {
            let there = self.exported_as(view, &attributes).or_else(|| self.at(view, place.as_ref()?))?;
            let is_newer = self.get(there).is_some_and(|node| node.is_newer_than(&attributes, asked));
            (is_newer || self.moves_on(there, &attributes)).then_some(there)
        });
        let (id, is_new) = match known {
            Some(id) => (id, self.nodes.get_mut(&id).is_some_and(|node| node.learn(found, asked, until))),
            None => {
                let id = self.number(view, &attributes);
                self.by_inode.insert((view, attributes.inode), id);
                self.insert(id, view, found, until);
                self.nodes.entry(id).and_modify(|node| node.counted = asked);
                (id, true)
            }
        };
        let before = self.get(id).and_then(|node| node.place.clone());
        let former = before.filter(|before| place.as_ref().is_some_and(|place| place != before));
        if place.is_some() {
            self.put(id, place);
        }
        let attributes = match self.nodes.get_mut(&id) {
            Some(node) => {
                node.lookups += 1;
                // An open may still arrive through the old name, which may point to another file by now.
                node.has_news = former.is_some();
                node.attributes
            }
            None => attributes,
        };
        FoundNode { id, attributes, is_new, former }
    }

    /// Returns whether an answer about this version may predate the removal of its file.
    pub fn is_removed_since(&self, view: View, inode: InodeId, asked: u64) -> bool {
        let node = self.of_inode(view, inode).and_then(|id| self.get(id));
        node.is_some_and(|node| node.removed && asked < node.changed)
    }

    /// Records that a node was found at a name that has changed since the cluster was asked.
    pub fn was_at(&mut self, id: NodeId, place: NameInDir) {
        if let Some(node) = self.nodes.get_mut(&id).filter(|node| node.place.is_none()) {
            node.last_place = Some(Box::new(place));
        }
    }

    /// Increments the node's lookup count, for a reply that gives the kernel the node without a cacheable
    /// name.
    pub fn count_lookup(&mut self, id: NodeId) {
        self.nodes.entry(id).and_modify(|node| node.lookups += 1);
    }

    /// Creates the node of a file that has neither name nor version, with a lookup count of one.
    pub fn unnamed(&mut self, found: InodeInfo) -> NodeId {
        let id = self.number(View::Now, &found.attributes);
        self.insert(id, View::Now, found, Duration::ZERO);
        self.nodes.entry(id).and_modify(|node| node.lookups = 1);
        id
    }

    /// Creates a second node of a directory, with a lookup count of one.
    pub fn stand_in(&mut self, found: InodeInfo) -> NodeId {
        let id = self.own.next();
        self.insert(id, View::Now, found, Duration::ZERO);
        if let Some(node) = self.nodes.get_mut(&id) {
            node.lookups = 1;
            node.is_stand_in = true;
        }
        id
    }

    /// Moves a node to the version that now has its name, unless the previous version is open. Returns
    /// whether it moved.
    fn moves_on(&mut self, id: NodeId, to: &Attributes) -> bool {
        let Some(node) = self.nodes.get_mut(&id) else { return false };
        let view = node.view;
        let before = node.inode();
        let is_free = node.handles == 0 && !node.removed;
        if !node.is_same_file(to) || !is_free || self.by_inode.contains_key(&(view, to.inode)) {
            return false;
        }
        // Earlier local changes applied to the previous version.
        (node.attributes, node.changed) = (*to, 0);
        self.stand_for(id, view, before, to.inode);
        true
    }

    /// Re-indexes node `id` under another version.
    fn stand_for(&mut self, id: NodeId, view: View, before: InodeId, after: InodeId) {
        self.unmap(id, view, before);
        self.by_inode.insert((view, after), id);
    }

    fn unmap(&mut self, id: NodeId, view: View, inode: InodeId) {
        // Another node may represent the same version.
        if self.of_inode(view, inode) == Some(id) {
            self.by_inode.remove(&(view, inode));
        }
    }

    /// Stores the current state of a file that is open for writing, or that has moved to a newer version
    /// while open. `change` is the mount's change counter for this change.
    pub fn written(&mut self, id: NodeId, found: InodeInfo, change: u64) {
        let Some(node) = self.nodes.get_mut(&id) else { return };
        let view = node.view;
        let before = node.inode();
        let after = found.attributes.inode;
        // The kernel's cached pages include what was written, so they stay valid for the new version.
        node.pages = node.pages.map(|pages| if pages == before { after } else { pages });
        let attributes =
            Attributes { links: node.attributes.links.or(found.attributes.links), ..found.attributes };
        (node.attributes, node.xattrs, node.changed) = (attributes, found.xattrs, change);
        // The cluster is asked again once the file has no writers.
        node.known_until = Duration::ZERO;
        if before != after {
            self.stand_for(id, view, before, after);
        }
    }

    /// Returns the description of a node that is open for writing, for use by its writers.
    pub fn writable(&self, id: NodeId) -> Option<Writable> {
        let node = self.nodes.get(&id)?;
        let found = node.info();
        Some(Writable { node: id, first: node.written?, place: node.name().cloned(), found })
    }

    fn number(&mut self, view: View, attributes: &Attributes) -> NodeId {
        let number = number(attributes.inode, attributes.identity);
        // The next mount process derives a directory's inode from its node number, so the two must match.
        let is_true = number.directory().is_none_or(|told| told == attributes.inode);
        if view == self.view && is_true && !self.nodes.contains_key(&number) {
            number
        } else {
            self.own.next()
        }
    }

    pub fn begin_incarnation(&mut self, incarnation: Incarnation) {
        self.own.begin_incarnation(incarnation);
    }

    /// Adds a directory that the kernel got from an earlier mount process, unless it already has a node.
    pub fn adopt(&mut self, id: NodeId, found: InodeInfo, place: Option<NameInDir>) {
        let view = self.view;
        let inode = found.attributes.inode;
        if self.nodes.contains_key(&id) || self.of_inode(view, inode).is_some() {
            return;
        }
        self.by_inode.insert((view, inode), id);
        self.insert(id, view, found, Duration::ZERO);
        self.nodes.entry(id).and_modify(|node| node.lookups = 1);
        // A more recent lookup of the same name takes precedence.
        self.put(id, place.filter(|place| self.at(view, place).is_none()));
    }

    /// Sets the directory and name at which a node is recorded. Any other node that was recorded there is
    /// left without a name.
    pub fn put(&mut self, id: NodeId, place: Option<NameInDir>) {
        let Some(node) = self.nodes.get_mut(&id) else { return };
        if node.place == place {
            return;
        }
        let view = node.view;
        let before = node.set_place(place.clone());
        if let Some(before) = before {
            self.by_place.remove(&(view, before));
        }
        let Some(place) = place else { return };
        node.removed = false;
        self.note_observation(id, &place);
        let other = self.by_place.insert((view, place), id);
        if let Some(other) = other.and_then(|other| self.nodes.get_mut(&other)) {
            other.set_place(None);
        }
    }

    /// Returns the file's existing node in an exported mount, where a file keeps its node even if both its
    /// name and its version have changed.
    pub fn exported_as(&self, view: View, found: &Attributes) -> Option<NodeId> {
        let id = number(found.inode, found.identity);
        (self.observations.is_some() && view == self.view && self.get(id)?.is_same_file(found)).then_some(id)
    }

    fn note_observation(&mut self, id: NodeId, name: &NameInDir) {
        let Some(observations) = &mut self.observations else { return };
        let Some(Attributes { inode, identity, .. }) = self.nodes.get(&id).map(|node| node.attributes) else {
            return;
        };
        if !inode.is_directory() && !name.directory.is_anchor() && number(inode, identity) == id {
            observations.push(FileObservation { node: id, identity, name: name.clone() });
        }
    }

    /// Returns the node that is recorded under a directory and name.
    pub fn at(&self, view: View, place: &NameInDir) -> Option<NodeId> {
        self.by_place.get(&(view, place.clone())).copied()
    }

    /// Returns the node that a name currently points to, including through a hard link.
    pub fn called(&self, name: &NameInDir) -> Option<NodeId> {
        self.at(View::Now, name).or_else(|| self.by_link.get(&(View::Now, name.clone())).copied())
    }

    /// Notes a name of a file with hard links.
    pub fn add_link(&mut self, id: NodeId, name: NameInDir) {
        let Some(node) = self.nodes.get_mut(&id) else { return };
        node.links.retain(|known| *known != name);
        let view = node.view;
        let kept = if node.handles == 0 { 0 } else { LINKS_MAX - 1 };
        self.forget_links(id, kept);
        self.note_observation(id, &name);
        self.by_link.insert((view, name.clone()), id);
        self.nodes.entry(id).and_modify(|node| node.links.push(name));
    }

    /// Removes a name from the known hard links. Returns the node that it pointed to.
    pub fn take_link(&mut self, name: &NameInDir) -> Option<NodeId> {
        self.by_link.remove(&(View::Now, name.clone())).filter(|_| self.at(View::Now, name).is_none())
    }

    fn forget_links(&mut self, id: NodeId, kept: usize) {
        let Some(node) = self.nodes.get_mut(&id) else { return };
        for name in node.links.drain(kept.min(node.links.len())..) {
            let key = (node.view, name);
            if self.by_link.get(&key) == Some(&id) {
                self.by_link.remove(&key);
            }
        }
    }

    /// Expires a node's cached attributes, for example because a rename has changed attributes that only the
    /// cluster knows.
    pub fn outdate(&mut self, id: NodeId) {
        if let Some(node) = self.nodes.get_mut(&id) {
            node.known_until = Duration::ZERO;
        }
    }

    /// Records that a name was removed or replaced.
    pub fn remove(&mut self, view: View, place: &NameInDir) {
        if let Some(id) = self.at(view, place) {
            self.put(id, None);
            self.outdate(id);
            if let Some(node) = self.nodes.get_mut(&id) {
                node.removed = true;
            }
        }
    }

    pub fn open(&mut self, id: NodeId) {
        if let Some(node) = self.nodes.get_mut(&id) {
            node.handles += 1;
        }
    }

    /// Drops one handle. If that ends a period in which the file was open for writing, returns the handle
    /// that started the period.
    pub fn close(&mut self, id: NodeId) -> Option<HandleId> {
        let node = self.nodes.get_mut(&id)?;
        node.handles = node.handles.saturating_sub(1);
        let ended = if node.handles == 0 { node.written.take() } else { None };
        node.following.take_if(|_| node.handles == 0);
        self.drop_unused(id);
        ended
    }

    /// Subtracts lookups that the kernel has forgotten.
    pub fn forget(&mut self, id: NodeId, count: u64) {
        if let Some(node) = self.nodes.get_mut(&id) {
            node.lookups = node.lookups.saturating_sub(count);
            self.drop_unused(id);
        }
    }

    fn drop_unused(&mut self, id: NodeId) {
        let is_used = |node: &KernelNode| node.lookups > 0 || node.handles > 0;
        if id == NodeId::ROOT || self.nodes.get(&id).is_none_or(is_used) {
            return;
        }
        self.put(id, None);
        self.named.remove(&id);
        self.forget_links(id, 0);
        if let Some(node) = self.nodes.remove(&id) {
            self.unmap(id, node.view, node.inode());
        }
    }

    /// Returns notices that ask the kernel to forget some files, if there are too many nodes. Directories are
    /// never evicted, because one that is in use would lose its name.
    pub fn too_many(&mut self) -> Vec<Notice> {
        if self.nodes.len() <= self.count_max {
            return Vec::new();
        }
        let after = self.eviction_cursor;
        let some: Vec<NodeId> =
            self.nodes.range(after..).skip(1).take(EVICTION_SCAN_NODES).map(|(&id, _)| id).collect();
        self.eviction_cursor = some.last().copied().unwrap_or(NodeId::ROOT);
        let notice = |id: &NodeId| {
            let node = self.nodes.get(id).filter(|node| node.handles == 0)?;
            let place = node.name().filter(|_| node.attributes.kind != InodeType::Directory)?;
            let parent = self.of_inode(node.view, place.directory)?;
            Some(Notice::Forget { parent, name: place.name.clone() })
        };
        some.iter().filter_map(notice).collect()
    }

    /// Returns the path components from the root to a node, if all of them are known.
    pub fn way(&self, mut id: NodeId) -> Option<Vec<Bytes>> {
        let mut names = Vec::new();
        while id != NodeId::ROOT {
            let node = self.nodes.get(&id).filter(|_| names.len() < PATH_NAMES_MAX)?;
            let place = node.place.as_ref()?;
            names.push(place.name.clone());
            id = self.of_inode(node.view, place.directory)?;
        }
        names.reverse();
        Some(names)
    }

    /// Returns the human-readable path of a node, relative to the mountpoint. `…` stands for directories
    /// whose names are not known.
    pub fn path(&self, id: NodeId) -> String {
        let mut names = Vec::new();
        let mut here = self.nodes.get(&id);
        while let Some((node, place)) = here.and_then(|node| Some((node, node.name()?))) {
            names.push(String::from_utf8_lossy(&place.name).into_owned());
            here = self.of_inode(node.view, place.directory).and_then(|parent| self.nodes.get(&parent));
            if names.len() >= PATH_NAMES_MAX {
                break;
            }
        }
        if here.is_some_and(|top| top.attributes.is_directory() && top.inode() != self.root_inode()) {
            names.push("…".to_owned());
        }
        names.push(String::new());
        names.reverse();
        match &names[..] {
            [_] => "/".to_owned(),
            names => names.join("/"),
        }
    }
}
