//! Chooses the version of a file that an attribute change applies to.
//!
//! The kernel refers to a node, but another host may have saved the file since that node was looked up. So,
//! like an open, a change first asks what the name points to. If that is a newer version, the change applies
//! to it. If the name points to another file or to nothing, ESTALE makes the kernel look the path up again.
//! That is impossible while the file is open, because the request may come from fchmod(2).

use super::{Decision, Names, Outcome, RequestStep};
use crate::attributes::View;
use crate::errno::Errno;
use crate::numbers::NodeId;
use crate::request::{Answer, Call, NameInDir, Question, Request};

impl Names {
    /// Begins a change of attributes. If the file is open for writing, its writer task finds the right
    /// version by itself.
    pub(super) fn change(&mut self, id: NodeId, request: &Request) -> Decision {
        let next = self.change_of(id, request)?;
        let node = self.nodes.get(id).filter(|node| node.attributes.is_file() && node.written.is_none());
        Ok(match (node.and_then(|node| node.place.clone()), next) {
            (Some(place), RequestStep::Ask(_)) => RequestStep::Ask(Call::Named { place }),
            (_, next) => next,
        })
    }

    fn change_of(&mut self, id: NodeId, request: &Request) -> Decision {
        match request {
            Request::SetAttributes { changes, .. } => self.set_attributes(id, *changes),
            Request::SetXattr { name, value, when, .. } => self.set_xattr(id, name, value, *when),
            Request::RemoveXattr { name, .. } => self.remove_xattr(id, name),
            Request::SetAcl { name, value, groups, .. } => self.set_acl(id, name, value.as_ref(), groups),
            _ => Err(Errno::IO),
        }
    }

    /// Continues an attribute change once the cluster has reported what the file's name points to.
    pub(super) fn change_named(
        &mut self,
        place: &NameInDir,
        question: &Question,
        answer: Outcome,
    ) -> Decision {
        let found = match answer {
            Ok(Answer::Found(found)) => Some(found),
            Err(Errno::NOENT) => None,
            answer => return Err(answer.err().unwrap_or(Errno::IO)),
        };
        let (id, _) = question.request.about().1.ok_or(Errno::IO)?;
        let node = self.nodes.get(id).ok_or(Errno::STALE)?;
        let is_second = self.refused_change.take_if(|refused| refused == place).is_some();
        let is_known_better =
            node.changed > question.asked || !self.changed_names.is_as_asked(place, question.asked);
        if is_known_better || found.as_ref().is_some_and(|found| found.attributes.inode == node.inode()) {
            return self.change_of(id, &question.request);
        }
        match found {
            // Require the same owner, because the kernel has checked permissions against the owner that it
            // has cached.
            Some(found)
                if node.is_same_file(&found.attributes) && found.attributes.uid == node.attributes.uid =>
            {
                let newest = found.attributes.inode;
                if node.handles == 0 {
                    let entry = self.seen((View::Now, place.clone()), found, question.asked);
                    self.nodes.forget(entry.shown.node, 1);
                    self.nodes.get_mut(id).ok_or(Errno::STALE)?.has_news = true;
                }
                let mut next = self.change_of(id, &question.request)?;
                if let RequestStep::Ask(
                    Call::SetAttributes { inode, .. }
                    | Call::SetXattr { inode, .. }
                    | Call::SetAcl { inode, .. }
                    | Call::RemoveXattr { inode, .. },
                ) = &mut next
                {
                    *inode = newest;
                }
                Ok(next)
            }
            _ if node.handles > 0 || is_second => self.change_of(id, &question.request),
            found => {
                // The kernel's retry after ESTALE must succeed, even if it comes through `/proc/PID/fd` or
                // the name changes again.
                self.refused_change = found.map(|_| place.clone());
                self.nodes.put(id, None);
                Err(Errno::STALE)
            }
        }
    }
}
