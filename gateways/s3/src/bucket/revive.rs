//! Under versioning, restores the removed directory of a prefix that is used again, so that the versions of
//! its keys stay in one place.

use bytes::Bytes;
use eggs_client::{AttributeChanges, Death, Directory, Metadata, Policies};
use eggs_proto::acl;
use eggs_s3_core::list::Shown;
use s3s::S3Result;

use super::directories::implied;
use super::{Bucket, shown};
use crate::error::InS3 as _;

/// Maps any refusal by the cluster to `None`, because a new directory works as a fallback.
fn unless_refused<T>(result: eggs_client::Result<T>) -> S3Result<Option<T>> {
    match result {
        Err(error) if error.refusal().is_some() => Ok(None),
        result => result.map(Some).s3(),
    }
}

fn default_acl(directory: &Metadata) -> Option<Bytes> {
    directory.xattrs.iter().find(|(name, _)| name == acl::DEFAULT).map(|(_, value)| value.clone())
}

impl Bucket {
    /// Undeletes a directory with this name: the one in `way`, the removed ancestors of a version being
    /// restored, or else the most recently removed one if it existed only as a parent of keys. Returns `None`
    /// if the caller should create a new directory.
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
        // The parent's ACLs may have changed since, and an upload inherits the current ones.
        let passed_on = default_acl(&client.stat_inode(parent.inode()).await.s3()?);
        let is_outdated = matches!(was, Shown::Never) && default_acl(&metadata) != passed_on;
        let has_own_acl = passed_on.is_none() && metadata.xattrs.iter().any(|(name, _)| name == acl::ACCESS);
        if (is_outdated || has_own_acl) && needed.is_none() {
            return Ok(None);
        }
        // Do not undelete a directory that had settings. They ended with its removal, and an upload must not
        // bring them back.
        let has_policies = metadata.policies.as_ref().is_some_and(|own| *own != Policies::default());
        if has_policies || self.may_have_settings(death.target).await.unwrap_or(true) {
            return Ok(None);
        }
        if unless_refused(client.undelete(&death, parent.inode(), name).await)?.is_none() {
            return Ok(None);
        }
        let Some(directory) = unless_refused(parent.below(death.target).await)? else { return Ok(None) };
        // If the directory was an object, that object stays deleted.
        match was {
            Shown::Always(object) => self.replace_xattrs(&object, implied()).await?,
            Shown::WhileEmpty(_) => self.mark_implied(&directory).await?,
            Shown::Never => {}
        }
        if is_outdated {
            let mut changes = AttributeChanges::default();
            let access = metadata.xattrs.iter().find(|(name, _)| name == acl::ACCESS);
            let access =
                access.and_then(|(_, was)| acl::without_revoked(was, metadata.mode, passed_on.as_deref()));
            changes.set_xattrs.extend(access.map(|value| (acl::ACCESS.into(), value)));
            match passed_on {
                Some(value) => changes.set_xattrs.push((acl::DEFAULT.into(), value)),
                None => changes.remove_xattrs.push(acl::DEFAULT.into()),
            }
            client.set_attributes_inode(death.target, changes).await.s3()?;
        }
        Ok(Some((directory, metadata)))
    }

    /// Gives a new directory the permissions of the removed one that it replaces, so that a restored version
    /// stays protected.
    pub(super) async fn protect_as(&self, made: &Directory, removed: &Death) -> S3Result<()> {
        let client = &self.caller.client;
        let was = client.stat_inode(removed.target).await.s3()?;
        let mut changes = AttributeChanges {
            mode: Some(was.mode),
            uid: Some(was.uid),
            gid: Some(was.gid),
            ..Default::default()
        };
        let access_acl =
            |directory: Metadata| directory.xattrs.into_iter().find(|(name, _)| name == acl::ACCESS);
        changes
            .remove_xattrs
            .extend(access_acl(client.stat_inode(made.inode()).await.s3()?).map(|(name, _)| name));
        changes.set_xattrs.extend(access_acl(was));
        client.set_attributes_inode(made.inode(), changes).await.s3()
    }
}
