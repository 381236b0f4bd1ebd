//! Resolves names in `.eggs/at` and `.eggs/snapshots` to instants.
//!
//! `10min` means ten minutes ago for each program that asks, so the kernel must not cache these names.
//! However, `cp -r` looks the name up for every file and needs one consistent tree: it rejects a file whose
//! number changes between stat(2) and open(2), and it must not drift forward into the accident that it is
//! undoing. A thread therefore keeps its instant for as long as it keeps reading there.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use eggs_proto::{InodeId, Time};

use super::dot_eggs::top;
use super::nodes::KernelNode;
use super::{Decision, Names, RequestStep};
use crate::attributes::View;
use crate::errno::Errno;
use crate::numbers::NodeId;
use crate::request::{Call, Entry, HandleId, NameInDir, Past, Reply};

/// A thread that reads history under a name such as `10min` has the name resolved to a new instant after
/// pausing for this long.
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// Upper limit on how long a name such as `10min` keeps resolving to the same instant for a thread that never
/// pauses. Otherwise the duration equals the instant's age: ten minutes for `10min`.
const KEPT_MAX: Duration = Duration::from_secs(3600);
/// When this many instants are stored, the unused ones are dropped.
const INSTANTS_MAX: usize = 1024;
/// Maximum number of inodes that [`Names::way_up`] returns.
const WAY_MAX: usize = 256;

/// The instants that names such as `10min` have been resolved to, by thread and name.
#[derive(Debug, Default)]
pub(super) struct Instants(BTreeMap<(u32, NameInDir), ThreadInstant>);

#[derive(Debug)]
struct ThreadInstant {
    past: Past,
    used_at: Duration,
    until: Duration,
}

impl ThreadInstant {
    fn is_in_use(&self, now: Duration) -> bool {
        now < self.until.min(self.used_at + PAUSE_MAX)
    }
}

/// Returns the location, below `.eggs`, of the time or snapshot name that `call` resolves.
fn place_of(call: &Call) -> Result<NameInDir, Errno> {
    match call {
        Call::Root { time } => Ok(top(&[b"at", time])),
        Call::Snapshot { name } => Ok(top(&[b"snapshots", name])),
        _ => Err(Errno::IO),
    }
}

impl Names {
    /// Replies with the instant that a time or snapshot name was resolved to for this thread, or sends `call`
    /// to the cluster if there is none.
    pub(super) fn lookup_past(&mut self, call: Call, thread: u32) -> Decision {
        let key = (thread, place_of(&call)?);
        let Some(kept) = self.instants.0.get_mut(&key).filter(|kept| kept.is_in_use(self.now)) else {
            return Ok(RequestStep::Ask(call));
        };
        kept.used_at = self.now;
        let past = kept.past.clone();
        Ok(RequestStep::Reply(Reply::Entry(self.past_root(key.1, past))))
    }

    /// Stores the instant that the cluster has resolved a name to. `time` is the current cluster time.
    pub(super) fn have_past(&mut self, call: &Call, thread: u32, (past, time): (Past, Time)) -> Decision {
        let place = place_of(call)?;
        let instants = &mut self.instants.0;
        if instants.len() >= INSTANTS_MAX {
            instants.retain(|_, kept| kept.is_in_use(self.now));
        }
        let until = self.now + time.since(past.at).clamp(PAUSE_MAX, KEPT_MAX);
        instants
            .insert((thread, place.clone()), ThreadInstant { past: past.clone(), used_at: self.now, until });
        Ok(RequestStep::Reply(Reply::Entry(self.past_root(place, past))))
    }

    /// Marks a historical file's instant as used when the file is closed. Time spent reading the file does
    /// not count as a pause.
    pub(super) fn have_read_past(&mut self, handle: HandleId) {
        let node = self.opened.get(&handle).and_then(|open| self.nodes.get(open.node));
        let Some(View::At(at)) = node.map(|node| node.view) else { return };
        for kept in self.instants.0.values_mut().filter(|kept| kept.past.at == at) {
            kept.used_at = self.now;
        }
    }

    /// Returns the instant that a node shows, and the path to the node from the root of that view. The root
    /// has an empty name. Returns `None` if the node is not historical.
    pub fn way_in_past(&self, id: NodeId) -> Option<(Time, Vec<(Bytes, InodeId)>)> {
        let node = self.nodes.get(id)?;
        let View::At(at) = node.view else { return None };
        let name = |inode| Some(self.nodes.get(self.nodes.of_inode(node.view, inode)?)?.name()?.name.clone());
        let way = self.way_up(node.view, node.inode()).into_iter().rev().enumerate();
        Some((
            at,
            way.map(|(depth, inode)| (name(inode).filter(|_| depth > 0).unwrap_or_default(), inode))
                .collect(),
        ))
    }

    /// Returns the uid and gid that programs see, if the mount shows the same owner everywhere.
    pub fn shown_owner(&self) -> (Option<u32>, Option<u32>) {
        (self.settings.uid, self.settings.gid)
    }

    /// Returns an inode and its ancestors, as far as the kernel has nodes for them in this view.
    pub fn way_up(&self, view: View, inode: InodeId) -> Vec<InodeId> {
        let node_of = |inode: InodeId| self.nodes.get(self.nodes.of_inode(view, inode)?);
        let nodes = std::iter::successors(node_of(inode), |node| node_of(node.name()?.directory));
        nodes.take(WAY_MAX).map(KernelNode::inode).collect()
    }

    /// Returns the entry of the mounted directory as it was at an instant.
    pub(super) fn past_root(&mut self, place: NameInDir, Past { at, root }: Past) -> Entry {
        // A directory node can have only one location, and the root at the mount's own instant is already at
        // the mountpoint. Use the next instant instead.
        let at = if self.settings.view == View::At(at) { at.next() } else { at };
        Entry { believed: Duration::ZERO, ..self.entry((View::At(at), place), root, self.changes) }
    }
}
