//! Stores a directory's attributes in its marker, the empty object `dir/`.
//!
//! A directory that an import would recreate anyway gets no marker. An existing marker is kept as long as its
//! directory exists.

use eggs_client::{Client, Metadata, View};
use eggs_cloud::{Listed, Provider};
use eggs_proto::InodeId;
use eggs_s3_core::record::{self, IMPLIED};

use super::{BucketSendNode, Sender};
use crate::bucket::left_out::{EntryPresence, LeftOutReason};
use crate::bucket::{attributes, compare};
use crate::{About, NotKept, Result, SyncChange};

fn has_usual_permissions(directory: &Metadata) -> bool {
    directory.mode == attributes::usual_mode(directory.kind) && attributes::xattrs_of(directory).is_empty()
}

/// Returns whether the directory has permissions or an owner that need a marker. If the directory was created
/// implicitly for the keys below it and belongs to this user, its owner was not chosen deliberately and does
/// not count.
fn needs_marker(client: &Client, directory: &Metadata) -> bool {
    let own = client.own_attributes(0);
    let owner = (directory.uid, directory.gid);
    let is_implied = record::find(&directory.xattrs, IMPLIED).is_some() && owner == (own.uid, own.gid);
    !has_usual_permissions(directory) || !(owner == (0, 0) || is_implied)
}

async fn stat(
    view: Option<&View>,
    directory: Option<InodeId>,
    node: &BucketSendNode,
) -> Result<Option<Metadata>> {
    let Some((view, directory)) = view.zip(directory) else { return Ok(None) };
    view.stat_inode(directory).await.map(Some).about(&node.path)
}

impl Sender {
    /// Creates, updates or removes a directory's marker object. `listed` is the existing marker, if the
    /// bucket was listed and has one.
    pub(super) async fn update_marker(&self, node: &BucketSendNode, listed: Option<Listed>) -> Result {
        let job = &self.job;
        let earlier = self.earlier.as_ref().map(|(view, _)| view);
        let (now, before) =
            tokio::try_join!(stat(Some(&self.view), node.now, node), stat(earlier, node.known, node))?;
        let has_key = job.bucket.address().can_have_marker(&node.key);
        let lacks = |directory: &Metadata| {
            if has_key {
                !self.new_object(directory, &node.key).is_whole
            } else {
                !has_usual_permissions(directory)
            }
        };
        let lacks = EntryPresence {
            now: now.as_ref().is_some_and(lacks),
            before: before.as_ref().is_some_and(lacks),
        };
        self.left_out.note_path(LeftOutReason::Attributes, || node.below.clone(), lacks);
        if lacks.now {
            job.report_not_kept(
                &node.path,
                NotKept { xattrs: has_key.into(), access: (!has_key).into(), ..NotKept::default() },
            );
        }
        let Some(now) = now.filter(|_| has_key) else {
            let may_exist = has_key && (before.is_some() || listed.is_some());
            return if may_exist { self.handle_missing_source(node.key.clone()).await } else { Ok(()) };
        };
        let (change, is_current) =
            match (before.filter(|before| needs_marker(job.run.client(), before)), listed) {
                (Some(before), _) => (SyncChange::Update, compare::is_unchanged(&before, &now)),
                (None, Some(listed)) => {
                    (SyncChange::Update, compare::is_sent(job, &node.key, &now, &listed).await?)
                }
                (None, None) => (SyncChange::Add, !needs_marker(job.run.client(), &now)),
            };
        if is_current || job.is_planned(change, &node.key)? {
            return Ok(());
        }
        self.put_marker(node, &now).await
    }

    async fn put_marker(&self, node: &BucketSendNode, directory: &Metadata) -> Result {
        let job = &self.job;
        let _room = job.reserve_memory(0).await;
        let description = self.new_object(directory, &node.key).description;
        match async { job.bucket.upload_described(&node.key, 0, description)?.finish().await }.await {
            // Azure accounts with a hierarchical namespace do not allow names that end with a slash.
            Err(error)
                if job.bucket.address().provider() == Provider::Azure
                    && error.kind() == eggs_cloud::ErrorKind::Refused =>
            {
                job.report_not_kept(&node.path, NotKept { access: 1, ..NotKept::default() });
                Ok(())
            }
            sent => sent.map_err(|error| job.failure(&node.key, &error)),
        }
    }
}
