//! Queries that the registry makes in order to enforce quotas (ADR 0076). Their arguments come unchecked from
//! the requesters, so an inode that a shard rejects is treated as deleted.

use eggs_proto::{InodeId, Time, pb, totals};
use futures_util::future::BoxFuture;

use crate::Client;
use crate::error::{Refusal, Result};

fn unless_refused<T>(result: Result<T>) -> Result<Option<T>> {
    match result {
        Err(error)
            if matches!(
                error.refusal(),
                Some(
                    Refusal::NotFound
                        | Refusal::NotDirectory
                        | Refusal::Invalid
                        | Refusal::InvalidName
                        | Refusal::NameTooLong
                )
            ) =>
        {
            Ok(None)
        }
        result => result.map(Some),
    }
}

impl Client {
    /// Returns the parent of `directory`, and the quota that is set on `directory` itself.
    #[doc(hidden)]
    pub fn parent_and_quota(
        &self,
        directory: InodeId,
    ) -> BoxFuture<'_, Result<(Option<InodeId>, Option<pb::Quota>)>> {
        Box::pin(async move {
            let Some(found) = unless_refused(self.stat_inode(directory).await)? else {
                return Ok((None, None));
            };
            let parent = found.parent.filter(|parent| !parent.is_null() && directory != InodeId::ROOT);
            Ok((parent, found.policies.and_then(|own| totals::quotas(&own).first().copied())))
        })
    }

    /// Returns the quota of a directory and its exact usage, including every change up to `at`.
    #[doc(hidden)]
    pub fn count_for_quota(
        &self,
        directory: InodeId,
        at: Time,
    ) -> BoxFuture<'_, Result<(pb::Quota, pb::Amount)>> {
        Box::pin(async move {
            let usage =
                unless_refused(self.census_after(at).await?.usage(directory).await)?.unwrap_or_default();
            let quota = pb::Quota {
                directory: directory.0,
                bytes: usage.quota.bytes,
                files: usage.quota.files,
                ..Default::default()
            };
            Ok((quota, pb::Amount { bytes: usage.bytes, entries: usage.entries() }))
        })
    }

    /// Returns the usage that an inode and everything below it add to a directory. An inode that no longer
    /// exists adds nothing.
    #[doc(hidden)]
    pub fn measure<'a>(&'a self, measure: &'a pb::Measure) -> BoxFuture<'a, Result<pb::Amount>> {
        Box::pin(async move {
            let mut inode = InodeId(measure.inode);
            if !measure.name.is_empty() {
                let found = async { self.names_in(inode, "")?.lookup(&measure.name).await }.await;
                let Some(found) = unless_refused(found)? else { return Ok(pb::Amount::ZERO) };
                inode = found.inode;
            }
            if inode.is_directory() {
                let (_, below) = self.count_for_quota(inode, Time::ZERO).await?;
                return Ok(below.plus(pb::Amount::of(inode, 0)));
            }
            let found = unless_refused(self.stat_inode(inode).await)?;
            Ok(found.map_or(pb::Amount::ZERO, |file| pb::Amount::of(inode, file.size)))
        })
    }
}
