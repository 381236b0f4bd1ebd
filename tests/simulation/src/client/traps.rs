//! Provokes races with transactions. While the coordinator works on directories, other clients send the
//! shards operations on them that the coordinator's locks do not prevent.
//!
//! One client creates a few directories on one shard, sets a trap and begins the transaction. Another client
//! springs the trap within the next few seconds, when the coordinator may be waiting for the reply to a step.

use eggs_proto::{InodeId, Time, pb};

use super::alone::DirectoryOpRoute;
use super::workload::Workload;
use crate::bug::Bug;
use crate::history::{Death, Edge};
use crate::kernel::MILLISECOND;

/// A directory and the edge at which it was created.
type CreatedDirectory = (Edge, InodeId);

/// The transaction that the coordinator is running.
#[derive(Debug, Clone)]
pub(crate) enum Trap {
    /// Moves the directory `moved` into `into`, whose parent is `above`.
    Move { moved: CreatedDirectory, new: Edge, into: CreatedDirectory, above: CreatedDirectory },
    /// Removes this directory.
    Remove(InodeId),
}

impl Workload {
    /// Returns the percentage of operations that set a trap.
    fn trap_percent(&self) -> u32 {
        if self.port().cluster.bug.is_some_and(Bug::is_local_directory_bug) { 35 } else { 5 }
    }

    /// Springs a pending trap, or sets a new one. Returns false if the caller should run another operation
    /// instead.
    pub(super) async fn trap(&self) -> bool {
        let set = self.common.traps.borrow_mut().pop();
        if let Some(trap) = set {
            self.spring(trap).await;
            return true;
        }
        if self.common.raised_at.get().is_none() || !self.port().chance(self.trap_percent()) {
            return false;
        }
        match self.port().below(4) {
            0 => self.move_out_and_remove().await,
            1 => self.trap_removal().await,
            _ => self.trap_move().await,
        }
        true
    }

    /// Returns a unique name that no client uses for anything else.
    pub(super) fn trap_name(&self, directory: InodeId) -> Edge {
        let n = self.common.trap_names.get();
        self.common.trap_names.set(n + 1);
        Edge { directory, name: format!("trap-{n}").into() }
    }

    pub(super) async fn make_for_trap(&self, directory: InodeId) -> Option<CreatedDirectory> {
        let edge = self.trap_name(directory);
        let made = self.make(edge.clone(), DirectoryOpRoute::Alone).await?;
        Some((edge, made))
    }

    /// Runs `mv d/f e/ && rmdir d`. The move is acknowledged before the old name is removed.
    async fn move_out_and_remove(&self) {
        let base = self.directory();
        let Some((from, directory)) = self.make_for_trap(base).await else { return };
        let Some((_, to)) = self.make_for_trap(base).await else { return };
        let file = self.trap_name(directory);
        self.put_small_at(file.clone(), pb::Replace::Refuse).await;
        let Some(target) = self.find(&file).await else { return };
        let new = self.trap_name(to);
        if self.move_to((file, target), new, pb::Replace::Refuse, DirectoryOpRoute::Coordinator).await {
            self.remove((from, directory), DirectoryOpRoute::Alone).await;
        }
    }

    async fn trap_removal(&self) {
        let Some((edge, directory)) = self.make_for_trap(self.directory()).await else { return };
        self.common.traps.borrow_mut().push(Trap::Remove(directory));
        self.remove((edge, directory), DirectoryOpRoute::Coordinator).await;
    }

    async fn trap_move(&self) {
        let base = self.directory();
        let Some(above) = self.make_for_trap(base).await else { return };
        let Some(into) = self.make_for_trap(above.1).await else { return };
        let Some(moved) = self.make_for_trap(base).await else { return };
        let new = self.trap_name(into.1);
        let trap = Trap::Move { moved: moved.clone(), new: new.clone(), into, above };
        self.common.traps.borrow_mut().push(trap);
        self.move_to(moved, new, pb::Replace::Refuse, DirectoryOpRoute::Coordinator).await;
    }

    async fn spring(&self, trap: Trap) {
        match trap {
            Trap::Remove(directory) => {
                for _ in 0..4 {
                    self.port().sleep(self.port().below(700) as u64 * MILLISECOND).await;
                    self.make(self.trap_name(directory), DirectoryOpRoute::Alone).await;
                }
            }
            // Retry, because a single attempt rarely lands between creating the new name and changing the
            // owner.
            Trap::Move { moved, new, .. } if self.port().cluster.bug == Some(Bug::RemoveNotOwned) => {
                for _ in 0..20 {
                    if self.remove((new.clone(), moved.1), DirectoryOpRoute::Alone).await.is_some() {
                        break;
                    }
                    self.port().sleep(100 * MILLISECOND).await;
                }
            }
            Trap::Move { moved, new, into, above } => {
                self.port().sleep(self.port().below(2500) as u64 * MILLISECOND).await;
                match self.port().below(3) {
                    // Remove the new parent and its own parent, then undelete the latter inside the directory
                    // being moved.
                    0 => {
                        self.remove(into, DirectoryOpRoute::Alone).await;
                        self.remove_and_undelete_in(above, moved.1).await;
                    }
                    1 => self.remove_and_undelete_in(into, moved.1).await,
                    _ => {
                        let target = moved.1;
                        self.remove(moved, DirectoryOpRoute::Alone).await;
                        self.remove((new, target), DirectoryOpRoute::Alone).await;
                    }
                }
            }
        }
    }

    /// Removes a directory and undeletes it in another one.
    async fn remove_and_undelete_in(&self, (edge, target): CreatedDirectory, directory: InodeId) {
        let Some(died_at) = self.remove((edge.clone(), target), DirectoryOpRoute::Alone).await else {
            return;
        };
        let death = Death { edge, target, created_at: Time::ZERO, died_at, owned: true };
        self.undelete_as(death, self.trap_name(directory)).await;
    }
}
