//! Requests about shared contents: loans (references to ranges of other files), the nameless files that are
//! retained only for those references, and the versions that writers have marked for restriping.

use eggs_proto::limits::BATCH_OPS_MAX;
use eggs_proto::pb::{write_op, write_result};
use eggs_proto::{InodeId, ShardId, Time, pb};

use super::shards::follows;
use crate::Directory;
use crate::error::{ClientError, Result, if_found};
use crate::upkeep::Upkeep;

impl Upkeep {
    /// Releases references (loans) to the data of files on a shard. Returns how many nameless files were
    /// purged as a result.
    pub async fn return_loans(&self, shard: ShardId, op: pb::ReturnLoans) -> Result<u64> {
        match self.write(shard, write_op::Op::ReturnLoans(op)).await? {
            write_result::Result::Collect(reply) => Ok(reply.files),
            _ => Err(ClientError::other_reply("return")),
        }
    }

    /// Notifies a shard that the references (loans) from its garbage files to other files' data have been
    /// released.
    pub async fn forget_loans(&self, shard: ShardId, op: pb::ForgetGarbage) -> Result<()> {
        self.write(shard, write_op::Op::ForgetGarbage(op)).await.map(drop)
    }

    /// Lists the files after `after` that share data from the source file `lender`. Returns `None` if the
    /// source file no longer exists.
    pub async fn borrowers(
        &self,
        lender: InodeId,
        after: InodeId,
        limit: u32,
    ) -> Result<Option<pb::ListLoansReply>> {
        let op = pb::ListLoans { lender: lender.0, after_borrower: after.0, limit };
        if_found(self.client.shared.ask_about(lender, op).await)
    }

    /// Returns the subset of `files` that were purged but are retained because other files share their data,
    /// each with the number of bytes that it stores.
    pub async fn nameless(&self, files: Vec<InodeId>) -> Result<Vec<(InodeId, u64)>> {
        self.own_sizes(files, |file| file.nameless).await
    }

    /// Returns the subset of `files` that exist and match `wanted`, each with the size of its own spans. Hard
    /// links are left out.
    pub async fn own_sizes(
        &self,
        mut files: Vec<InodeId>,
        wanted: fn(&pb::Attributes) -> bool,
    ) -> Result<Vec<(InodeId, u64)>> {
        files.sort_unstable_by_key(|file| file.shard());
        let mut rest = &files[..];
        let mut sizes = Vec::new();
        while let Some(shard) = rest.first().map(|file| file.shard()) {
            let asked = rest.iter().take(BATCH_OPS_MAX).take_while(|file| file.shard() == shard);
            let asked: Vec<u64> = asked.map(|file| file.0).collect();
            let page = self.client.open_page(shard, &asked).await?;
            rest = &rest[page.len()..];
            let found = page.into_iter().filter_map(|opened| opened.attributes).filter(wanted);
            sizes.extend(found.map(|file| (InodeId(file.inode), file.own_size.unwrap_or(file.size))));
        }
        Ok(sizes)
    }

    /// Lists the versions on a shard that are marked for restriping, after `after`, sorted by id.
    pub async fn marked_of_shard(
        &self,
        shard: ShardId,
        after: InodeId,
        limit: u32,
    ) -> Result<pb::ListMarkedReply> {
        let page = self.client.shared.ask_shard(shard, pb::ListMarked { after_file: after.0, limit }).await?;
        follows(after, page.files.iter().map(|marked| marked.file), page.more)?;
        Ok(page)
    }

    /// Clears the restriping marks of versions on a shard.
    pub async fn unmark(&self, shard: ShardId, files: Vec<u64>) -> Result<()> {
        for files in files.chunks(BATCH_OPS_MAX) {
            self.write(
                shard,
                write_op::Op::Unmark(pb::Unmark { files: files.to_vec(), ..Default::default() }),
            )
            .await?;
        }
        Ok(())
    }

    /// Returns whether a version that was created at `made_at` is known to have been deleted or replaced
    /// under the name with which it was published.
    pub async fn has_died(&self, marked: &pb::MarkedFile, made_at: Time) -> Result<bool> {
        // Only versions that were replaced while this version was being written precede it in the listing.
        const DEATHS: u32 = 16;
        let op = pb::List {
            directory: marked.directory,
            dead: true,
            after_name: marked.name.clone(),
            after_died_at: made_at.0,
            limit: DEATHS,
            goes_on: true,
            ..pb::List::default()
        };
        let page = if_found(self.client.shared.ask_about(InodeId(marked.directory), op).await)?;
        Ok(page
            .is_some_and(|page| page.entries.iter().any(|entry| entry.owned && entry.target == marked.file)))
    }

    /// Returns the directory whose policies were used to write a version that is marked for restriping.
    ///
    /// # Errors
    /// `NotFound` if the directory was removed, so that its inherited policies are unknown.
    pub async fn directory_of_mark(&self, marked: &pb::MarkedFile) -> Result<Directory> {
        let directory = InodeId(marked.directory);
        if self.client.stat_inode(directory).await?.parent.is_none_or(InodeId::is_null) {
            return Err(ClientError::not_found(format!("inode {directory}")));
        }
        self.client.directory_inode(directory).await
    }

    /// Runs one write operation on a shard, and converts a rejection into an error.
    pub(crate) async fn write(&self, shard: ShardId, op: write_op::Op) -> Result<write_result::Result> {
        match self.client.shared.shard_write(shard, vec![op]).await?.pop().and_then(|result| result.result) {
            Some(write_result::Result::Error(error)) => {
                Err(ClientError::from_shard(&error, format_args!("shard {shard}")))
            }
            result => result.ok_or_else(|| ClientError::other_reply("write")),
        }
    }
}
