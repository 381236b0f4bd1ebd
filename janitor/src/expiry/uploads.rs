//! `expire` on `.eggs-uploads` aborts whole multipart uploads, based on the time since they began. Only that
//! directory's own policy has this effect, because an inherited policy is meant for objects.

use eggs_client::upkeep::DirectoryEntry;
use eggs_client::{ClientError, Entry, ListOptions, Refusal};
use eggs_proto::retention::Lifetime;
use eggs_proto::{InodeId, Time};
use eggs_s3_core::lifecycle::Configuration;
use eggs_s3_core::parts::UploadId;
use eggs_s3_core::record::Record;

use super::ExpiryRound;
use crate::aging::is_gone;
use crate::context::PAGE;

impl ExpiryRound<'_> {
    pub(super) async fn uploads(&mut self, uploads: &DirectoryEntry, age_ns: u64) -> Result<(), ClientError> {
        let context = self.context;
        let own = context.client.stat_inode(uploads.directory).await?.policies.unwrap_or_default();
        if Lifetime::Expire.in_policies(&own).is_none() {
            return Ok(());
        }
        let rules = Configuration::noted(&context.client.stat_inode(uploads.parent).await?.xattrs);
        let options = ListOptions { page: PAGE, ..ListOptions::default() };
        let mut listing = context.client.list_inode(uploads.directory, options);
        while let Some(entry) = listing.next().await? {
            if !entry.target.is_directory() || UploadId::parse(&entry.name_lossy()).is_none() {
                continue;
            }
            let due_after = |age_ns: u64| Time(entry.created_at.0.saturating_add(age_ns));
            let mut due_at = due_after(age_ns);
            // The `expire` policy has the shortest time among all lifecycle rules, and the rule for this
            // upload's key may have a longer one.
            if due_at <= context.now() {
                due_at = due_after(rules.upload_age_ns(&self.key_of(entry.target).await?, age_ns));
            }
            if due_at > context.now() || !self.goes_on() {
                self.again_at(due_at);
                continue;
            }
            match self.end_upload(uploads.directory, entry).await {
                // A part has arrived meanwhile.
                Err(error) if error.refusal() == Some(Refusal::NotEmpty) => self.again_at(context.now()),
                Err(error) if !is_gone(&error) => return Err(error),
                _ => {}
            }
        }
        Ok(())
    }

    async fn key_of(&self, upload: InodeId) -> Result<String, ClientError> {
        let xattrs = self.context.client.stat_inode(upload).await?.xattrs;
        Ok(Record::read(&xattrs, upload.0, (0, 0)).key.unwrap_or_default())
    }

    /// Removes an upload's parts and then its directory, as the gateway does. A completion that is in
    /// progress either fails or already shares the parts' data.
    async fn end_upload(&mut self, uploads: InodeId, upload: Entry) -> Result<(), ClientError> {
        let context = self.context;
        let options = ListOptions { page: PAGE, ..ListOptions::default() };
        let mut listing = context.client.list_inode(upload.target, options);
        while let Some(page) = listing.next_page().await? {
            let parts = page.into_iter().map(|part| (part.name, part.target)).collect::<Vec<_>>();
            for unlinked in context.upkeep.unlink_expected(upload.target, &parts).await {
                unlinked.or_else(|error| if is_gone(&error) { Ok(()) } else { Err(error) })?;
            }
        }
        let Entry { name, target, created_at, .. } = upload;
        let entry = DirectoryEntry { parent: uploads, name, directory: target, since: created_at };
        context.upkeep.remove_directory(&entry).await?;
        metrics::counter!("eggs_janitor_expired_uploads_total").increment(1);
        self.deleted += 1;
        Ok(())
    }
}
