//! Checks that the directories that the kernel has cached are still at their paths (MT-20).
//!
//! The kernel keeps a directory after another host has replaced it, and `eggsctl publish` then empties that
//! directory. A name that is missing there, or a listing of it, says nothing about the path that a program
//! means. `publish` waits before it removes anything, so a directory that was seen at its path is trusted for
//! a shorter time than that wait, and so are the directories found in it. An answer that arrives later is
//! held back until the cluster has said where the path leads now:
//!
//! - If it leads to the same directory, or the directory was only moved, the answer is correct.
//! - If the directory is being removed, the request is refused with ESTALE, and the kernel looks the
//!   program's path up again. A program that has no path, because this is its working directory, gets the
//!   error. A program that has just opened the directory gets the names that it had at that time.
//!
//! The temporary name that `publish` gives the old tree while removing it does not count as a path.
//!
//! The kernel never looks up the root of the mount, so the root node moves to whichever directory has the
//! mounted path now.

use std::collections::BTreeMap;
use std::time::Duration;

use eggs_proto::InodeId;
use eggs_proto::acl::is_acl;
use eggs_proto::names::REPLACED;

use super::dot_eggs::{EGGS_NAME, is_special};
use super::{Decision, Names, Outcome, RequestStep};
use crate::attributes::View;
use crate::errno::Errno;
use crate::numbers::NodeId;
use crate::request::{Answer, Call, DeferredAnswer, Question, Reply, Request};

/// How long a directory is assumed to still be at its path after it was seen there. `eggsctl publish` waits
/// longer than this plus the second for which the kernel caches a name, so that no path leads into the old
/// tree when the command returns.
pub const TRUSTED_FOR: Duration = Duration::from_millis(450);
/// Maximum number of remembered directories. At the limit most entries are old, so all are dropped.
const DIRECTORIES_MAX: usize = 16_384;

/// When directories were last seen at their paths.
#[derive(Debug, Default)]
pub(super) struct Reachable(BTreeMap<InodeId, Duration>);

impl Reachable {
    fn seen_at(&self, directory: InodeId, now: Duration) -> Option<Duration> {
        if directory == InodeId::ROOT { Some(now) } else { self.0.get(&directory).copied() }
    }

    fn is_seen_within(&self, directory: InodeId, time: Duration, now: Duration) -> bool {
        directory == InodeId::ROOT || self.seen_at(directory, now).is_some_and(|at| now < at + time)
    }

    fn note(&mut self, directory: InodeId, at: Duration) {
        if self.0.len() >= DIRECTORIES_MAX {
            self.0.clear();
        }
        let seen_at = self.0.entry(directory).or_insert(at);
        *seen_at = at.max(*seen_at);
    }

    /// Records that the subdirectories in an answer were at their paths as recently as their parent was.
    fn have_found(&mut self, call: &Call, answer: &Answer, asked_at: Duration) {
        let Some(at) = directory_of(call).and_then(|parent| self.seen_at(parent, asked_at)) else { return };
        let mut note = |name: &[u8], inode: InodeId| {
            if inode.is_directory() && !name.ends_with(REPLACED) {
                self.note(inode, at.min(asked_at));
            }
        };
        match (call, answer) {
            (Call::Lookup { place, .. }, Answer::Found(found)) => note(&place.name, found.attributes.inode),
            (Call::Make { place, .. }, Answer::Made { inode, .. }) => note(&place.name, *inode),
            (_, Answer::Page(page)) => {
                page.entries.iter().for_each(|listed| note(&listed.name, listed.inode));
            }
            _ => {}
        }
    }
}

/// Returns the directory in the current view whose names a call asks for.
fn directory_of(call: &Call) -> Option<InodeId> {
    match call {
        Call::Lookup { view: View::Now, place, .. } | Call::Make { place, .. } => Some(place.directory),
        Call::List { view: View::Now, directory, .. } => Some(*directory),
        _ => None,
    }
}

impl Names {
    /// Returns a call that first checks whether a directory is still at its path, if the request is about the
    /// root or opens a directory, and that directory was not seen at its path recently enough.
    pub(super) fn check_before(&self, request: &Request) -> Option<Call> {
        let id = match request {
            Request::Rename { to: (NodeId::ROOT, _), .. } => NodeId::ROOT,
            request => request.about().1?.0,
        };
        let node = self.nodes.get(id).filter(|node| node.view == View::Now && !node.removed)?;
        let time = match request {
            Request::Attributes { .. } | Request::Xattr { .. } if self.now < node.known_until => return None,
            Request::Xattr { name, .. } if is_acl(name) => return None,
            _ if id == NodeId::ROOT => TRUSTED_FOR.min(self.settings.believed),
            Request::OpenDirectory { .. } if !is_special(node.inode()) => TRUSTED_FOR,
            _ => return None,
        };
        (!self.reachable.is_seen_within(node.inode(), time, self.now))
            .then(|| self.check_path(id, node.inode()))
    }

    /// Handles an answer from the cluster. If the answer may lack names because its directory is being
    /// removed, defers it until the directory's path has been checked.
    pub(super) fn check_after(&mut self, question: &Question, answer: Outcome) -> Decision {
        let Some(directory) = directory_of(&question.call) else {
            return self.answered(question, answer);
        };
        let may_lack_names = match (&question.call, &answer) {
            // The directory itself is gone.
            (Call::List { .. } | Call::Make { .. }, Err(Errno::NOENT)) => {
                self.reachable.0.clear();
                true
            }
            (_, Err(Errno::NOENT) | Ok(Answer::Page(_))) => true,
            _ => false,
        };
        if may_lack_names
            && !self.reachable.is_seen_within(directory, TRUSTED_FOR, self.now)
            && let Some(node) = self.directory_node(&question.request)
        {
            let held = DeferredAnswer { question: question.clone(), answer };
            return Ok(RequestStep::Hold(self.check_path(node, directory), Box::new(held)));
        }
        self.trust(question, answer)
    }

    fn trust(&mut self, question: &Question, answer: Outcome) -> Decision {
        if let Ok(answer) = &answer {
            self.reachable.have_found(&question.call, answer, question.asked_at);
        }
        self.answered(question, answer)
    }

    /// Returns the node of the directory in which a request looks for names.
    fn directory_node(&self, request: &Request) -> Option<NodeId> {
        match request {
            Request::List { handle, .. } => self.listings.get(handle).map(|listing| listing.node),
            request => request.about().1.map(|(node, _)| node),
        }
    }

    fn check_path(&self, node: NodeId, directory: InodeId) -> Call {
        if node == NodeId::ROOT {
            return Call::Mounted;
        }
        let names = self.nodes.way(node).filter(|names| !names.iter().any(|name| name.ends_with(REPLACED)));
        Call::CheckPath { names, directory }
    }

    /// Handles the result of a path check. The request then starts, or continues with the answer that was
    /// held back.
    pub(super) fn have_checked(&mut self, question: &Question, answer: Outcome) -> Decision {
        let request = &question.request;
        let directory = match (answer, &question.call) {
            (Ok(Answer::Found(root)), Call::Mounted) => {
                let directory = root.attributes.inode;
                self.nodes.move_root(root, question.asked, self.now + self.settings.believed);
                directory
            }
            (Ok(Answer::Done(_)), Call::CheckPath { directory, .. }) => *directory,
            (Ok(Answer::Gone(time)), _) => {
                // When the kernel retries, the paths of the parent directories must be checked again too.
                self.reachable.0.clear();
                return match (question.held.as_ref().map(|held| &held.question.call), request) {
                    (Some(list), Request::List { handle, .. }) => self.list_as_opened(*handle, list, time),
                    _ => Err(Errno::STALE),
                };
            }
            (Err(Errno::STALE), Call::Mounted) => return self.without_root(request),
            (answer, _) => return Err(answer.err().unwrap_or(Errno::IO)),
        };
        self.reachable.note(directory, question.asked_at);
        match &question.held {
            Some(held) if directory_of(&held.question.call) == Some(directory) => {
                self.trust(&held.question, held.answer.clone())
            }
            // If an answer was deferred, the mount's root has moved to another directory since.
            _ => self.begin(request),
        }
    }

    /// Handles a request while the mounted path is not a directory. The mountpoint can still be stat'ed, so
    /// that it can be unmounted, and history stays accessible.
    fn without_root(&mut self, request: &Request) -> Decision {
        self.reachable.0.clear();
        match request {
            Request::Attributes { node } => {
                let shown = self.show(*node, self.nodes.root().attributes, Duration::ZERO);
                Ok(RequestStep::Reply(Reply::Attributes(shown)))
            }
            Request::Lookup { name, .. } if name == EGGS_NAME => Ok(self.eggs(self.changes)),
            _ => Err(Errno::STALE),
        }
    }
}
