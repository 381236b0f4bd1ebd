//! Runs `rm -r` on one directory, like the client library's `Directory::remove_below`: a single write removes
//! the files and the directory. One of the files may be locked, and the reply may be lost.

use eggs_client_core::single_shard::refusal;
use eggs_proto::{ShardError, pb};

use super::alone::{DirectoryOpRoute, answer, on_one_shard};
use super::changing::unlink_of;
use super::crossing::rmdir_of;
use super::workload::Workload;
use crate::history::{Edge, Outcome};

impl Workload {
    /// Runs `mv d/f . && rm -r d` as a client that has listed `d` earlier. The move is acknowledged before
    /// its old name is gone.
    pub(super) async fn remove_with_files(&self) {
        if self.common.raised_at.get().is_none() {
            return;
        }
        let Some((edge, directory)) = self.make_for_trap(self.directory()).await else { return };
        let files = [self.trap_name(directory), self.trap_name(directory)];
        for file in &files {
            self.put_small_at(file.clone(), pb::Replace::Refuse).await;
        }
        if let Some(target) = self.find(&files[0]).await {
            let new = self.trap_name(edge.directory);
            self.move_to((files[0].clone(), target), new, pb::Replace::Refuse, DirectoryOpRoute::Coordinator)
                .await;
        }
        let rmdir = rmdir_of(&edge, directory);
        // The coordinator may have made the directory, on another shard.
        let Some((shard, alone)) = on_one_shard(&rmdir) else { return };
        let ops = files.iter().map(|file| unlink_of(file, None)).chain([alone]);
        let ops: Vec<pb::WriteOp> = ops.map(|op| pb::WriteOp { op: Some(op) }).collect();
        let unlinks: Vec<(u32, &Edge)> =
            files.iter().map(|file| (self.begin_unlink(file, None), file)).collect();
        let removal = self.begin_remove(&edge, directory);
        let Ok(mut results) = self.calls.write_once(shard, &ops, self.calls.patience()).await else {
            unlinks.iter().for_each(|(id, _)| self.gave_up(*id));
            return self.gave_up(removal);
        };
        let removed = results.pop().unwrap_or_default();
        for ((id, file), result) in unlinks.into_iter().zip(results) {
            if refusal(&result) == Some(ShardError::Locked) {
                self.end(id, Outcome::Refused, Vec::new());
                self.unlink_edge(file, None).await;
            } else {
                self.end_unlink(id, file, None, result);
            }
        }
        if refusal(&removed).is_some_and(|error| error != ShardError::NotFound) {
            self.end(removal, Outcome::Refused, Vec::new());
            self.remove((edge, directory), DirectoryOpRoute::Any).await;
        } else {
            self.end_remove(removal, &edge, directory, answer(&rmdir, removed));
        }
    }
}
