//! Under versioning, a prefix that returns gets its removed directory back, so that the versions of its keys stay in one place.

use bytes::Bytes;
use eggs_client::{Death, Directory, Metadata, Policies};
use eggs_s3_core::list::Shown;
use s3s::S3Result;

use super::directories::implied;
use super::{Bucket, shown};
use crate::error::InS3 as _;

/// `None` if the cluster has refused, for whatever reason: a new directory will do, too.
fn unless_refused<T>(result: eggs_client::Result<T>) -> S3Result<Option<T>> {
    match result {
        Err(error) if error.refusal().is_some() => Ok(None),
        result => result.map(Some).s3(),
    }
}

impl Bucket {
    /// Undeletes a directory of this name: the one on the `way` to a version that should come back, or else the last one if that was
    /// implied. `None`: the caller should make a new one.
    pub(super) async fn revive(
        &self,
        parent: &Directory,
        name: &Bytes,
        way: &[Death],
    ) -> S3Result<Option<(Directory, Metadata)>> {
        let client = &self.caller.client;
        let needed = way.iter().find(|death| death.directory == parent.inode() && death.name == *name);
        let death = match needed {
            Some(death) => Some(death.clone()),
            None => unless_refused(parent.removed_directories(name).await)?.into_iter().flatten().next(),
        };
        let Some(death) = death else { return Ok(None) };
        let Some(metadata) = unless_refused(client.stat_inode(death.target).await)? else { return Ok(None) };
        let was = shown(metadata.clone());
        if needed.is_none() && !matches!(was, Shown::Never) {
            return Ok(None);
        }
        // Settings have ended with their directory, and an upload must not bring them back.
        let has_policies = metadata.policies.as_ref().is_some_and(|own| *own != Policies::default());
        if has_policies || self.may_have_settings(death.target).await.unwrap_or(true) {
            return Ok(None);
        }
        if unless_refused(client.undelete(&death, parent.inode(), name).await)?.is_none() {
            return Ok(None);
        }
        let Some(directory) = unless_refused(parent.below(death.target).await)? else { return Ok(None) };
        // The object that it was stays deleted.
        match was {
            Shown::Always(object) => self.replace_xattrs(&object, implied()).await?,
            Shown::WhileEmpty(_) => self.mark_implied(&directory).await?,
            Shown::Never => {}
        }
        Ok(Some((directory, metadata)))
    }
}
