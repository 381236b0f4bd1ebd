//! One request through a share link. This is the only code that resolves the request's names to inodes
//! (DB-5).
//!
//! Names are looked up one by one, starting at the link's directory. Symbolic links are never followed, and
//! `..` is never a valid name.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use eggs_client::internal::Internal;
use eggs_client::{Entry, ListOptions, Metadata, Resolved, View};
use eggs_proto::names::UPLOADS;
use eggs_proto::{InodeId, Time, pb};

use crate::DashboardState;
use crate::clients::UserConnection;
use crate::error::{ApiErrorCode, Error, Result};
use crate::text::sort_key;

/// Number of names per page of a directory listing.
const PAGE_NAMES: usize = 1000;
/// How long to wait for a directory's fresh usage totals before using the stored ones, which may be seconds
/// old. After twice this time, the page is shown without totals.
const TOTALS_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) struct ShareLinkVisit {
    pub token: String,
    password: String,
    pub link: pb::ShareLink,
    /// View that reads with the rights of the link's creator, at the link's instant.
    pub view: View,
    state: Arc<DashboardState>,
    _connection: Arc<UserConnection>,
}

/// One page of a directory listing.
pub(super) struct SharedDirPage {
    /// The entries on the page, with directories first.
    pub entries: Vec<Entry>,
    /// The next page begins after this name.
    pub next: Option<Bytes>,
    is_first: bool,
}

/// Count and total size of the files in a directory tree.
#[derive(Clone, Copy)]
pub(super) struct SubtreeTotals {
    pub files: u64,
    pub bytes: u64,
}

/// Returns the entry's attributes if it is a downloadable file.
pub(super) fn as_file(entry: &Entry) -> Option<&Metadata> {
    let found = entry.metadata.as_ref().filter(|_| !entry.target.is_directory());
    found.filter(|found| !found.inode.is_symlink() && found.special_file().is_none())
}

fn missing() -> Error {
    ApiErrorCode::NotFound.with("the link is no longer valid, or does not include this path")
}

impl ShareLinkVisit {
    pub async fn begin(state: &Arc<DashboardState>, token: &str, password: &str) -> Result<ShareLinkVisit> {
        let registry = state.passes.client().await?;
        let opened = Internal(registry).open_share_link(token, password).await?;
        let (link, pass) = opened.ok_or_else(missing)?;
        let pass = state.secret.gate().open(&pass.text).ok_or_else(missing)?;
        let (client, connection) = state.holders.clients.of(Some(&pass)).await?;
        let view = client.at(Time(link.at));
        Ok(ShareLinkVisit {
            token: token.to_owned(),
            password: password.to_owned(),
            link,
            view,
            state: Arc::clone(state),
            _connection: connection,
        })
    }

    /// Fails if the share link has expired or been revoked in the meantime, or if its creator may no longer
    /// read the shared content.
    pub async fn check_again(&self) -> Result<()> {
        let again = ShareLinkVisit::begin(&self.state, &self.token, &self.password).await?;
        match again.find(&[]).await {
            // A download may finish after its file was deleted.
            Err(error) if error.code != ApiErrorCode::NotFound => Err(error),
            _ => Ok(()),
        }
    }

    /// Resolves `names`, relative to the link, to a file or directory. The URL of a file link may end with
    /// the file's own name.
    pub async fn find(&self, names: &[Bytes]) -> Result<InodeId> {
        let mut found = InodeId(self.link.directory);
        let file = &self.link.name;
        if !file.is_empty() {
            let is_asked = names.is_empty() || names == std::slice::from_ref(file);
            let found = self.child(found, file).await?;
            return if is_asked && !found.is_directory() { Ok(found) } else { Err(missing()) };
        }
        let top = self.view.stat_inode(found).await?;
        if self.link.at == 0 && top.parent.is_some_and(InodeId::is_null) {
            return Err(missing());
        }
        // Check for full read access. After a grant is revoked, the directory may still be visible as an
        // ancestor of another directory that is granted to the link's creator.
        if !self.view.client().reads_all_of(found).await? {
            return Err(
                ApiErrorCode::Forbidden.with("the link's creator no longer has permission to read this")
            );
        }
        for name in names {
            found = self.child(found, name).await?;
        }
        Ok(found)
    }

    /// Returns the name of the shared file or directory. For a directory, this is the name it had when the
    /// link was created.
    pub fn name(&self) -> &[u8] {
        let last = self.link.path.rsplit(|&byte| byte == b'/').next().unwrap_or_default();
        [&self.link.name[..], last].into_iter().find(|name| !name.is_empty()).unwrap_or(b"files")
    }

    async fn child(&self, directory: InodeId, name: &[u8]) -> Result<InodeId> {
        let directory = self.view.client().names_in(directory, String::new())?;
        let Resolved { inode, metadata, .. } = directory.at(self.view.time()).lookup(name).await?;
        if name == UPLOADS.as_bytes() || inode.is_symlink() || metadata.special_file().is_some() {
            return Err(missing());
        }
        if inode.is_file() && metadata.size == 0 && self.view.time().is_unset() {
            // Check that the file is finished, because a mount may still be writing it. An unfinished file
            // does not exist in any historical view, so this lookup fails for it.
            directory.at(self.view.client().now()).lookup(name).await?;
        }
        Ok(inode)
    }

    pub async fn list(&self, directory: InodeId, after: Bytes) -> Result<SharedDirPage> {
        let is_first = after.is_empty();
        let options =
            ListOptions { after, attributes: true, page: PAGE_NAMES as u32, ..ListOptions::default() };
        let mut listing = self.view.list_inode(directory, options);
        let mut entries = Vec::new();
        while entries.len() < PAGE_NAMES
            && let Some(more) = listing.next_page().await?
        {
            entries.extend(
                more.into_iter()
                    .filter(|entry| !listing.is_placeholder(entry.target) && entry.name != UPLOADS),
            );
        }
        listing.check_whole()?;
        let next = entries.last().filter(|_| !listing.has_ended()).map(|last| last.name.clone());
        entries.sort_by_cached_key(|entry| (!entry.target.is_directory(), sort_key(&entry.name)));
        Ok(SharedDirPage { entries, next, is_first })
    }

    /// Returns the directory's totals, or `None` if that would require walking the tree. The cluster keeps
    /// totals only for the current state.
    pub async fn total(&self, directory: InodeId, page: &SharedDirPage) -> Option<SubtreeTotals> {
        if !page.is_first {
            return None;
        }
        if page.next.is_none() && !page.entries.iter().any(|entry| entry.target.is_directory()) {
            let sizes = || page.entries.iter().filter_map(as_file).map(|file| file.size);
            return Some(SubtreeTotals {
                files: sizes().count() as u64,
                bytes: sizes().fold(0, u64::saturating_add),
            });
        }
        if !self.view.time().is_unset() {
            return None;
        }
        let counting =
            async { self.view.client().census_within(TOTALS_TIMEOUT).await?.usage(directory).await };
        let usage = tokio::time::timeout(2 * TOTALS_TIMEOUT, counting).await.ok()?.ok()?;
        Some(SubtreeTotals { files: usage.files, bytes: usage.bytes })
    }
}
