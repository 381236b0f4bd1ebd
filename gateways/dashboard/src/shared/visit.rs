//! One request of a link's holder, and the only way from its names to inodes (DB-5).
//!
//! Names are looked up one by one, from the link's directory. Symbolic links are never followed, and no name
//! is `..`.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use eggs_client::internal::Internal;
use eggs_client::{Entry, ListOptions, Metadata, Resolved, View};
use eggs_proto::names::UPLOADS;
use eggs_proto::{InodeId, Time, pb};

use crate::Shared;
use crate::clients::Connection;
use crate::error::{Code, Error, Result};

/// The names on one page of a directory.
const PAGE_NAMES: usize = 1000;
/// After this time, a page has the stored totals, which may be seconds old. After twice as long, it has none.
const TOTAL_PATIENCE: Duration = Duration::from_secs(1);

pub(super) struct Visit {
    pub token: String,
    password: String,
    pub link: pb::ShareLink,
    /// Reads as the maker, at the link's instant.
    pub view: View,
    state: Arc<Shared>,
    _connection: Arc<Connection>,
}

/// Some names of a directory.
pub(super) struct Page {
    /// Directories come first.
    pub entries: Vec<Entry>,
    /// The next page begins after this name.
    pub next: Option<Bytes>,
    is_first: bool,
}

/// The files in a directory and below it.
#[derive(Clone, Copy)]
pub(super) struct Total {
    pub files: u64,
    pub bytes: u64,
}

/// The attributes of an entry that can be downloaded.
pub(super) fn as_file(entry: &Entry) -> Option<&Metadata> {
    let found = entry.metadata.as_ref().filter(|_| !entry.target.is_directory());
    found.filter(|found| !found.inode.is_symlink() && found.special_file().is_none())
}

fn missing() -> Error {
    Code::NotFound.with("the link has ended, or does not show this")
}

impl Visit {
    pub async fn begin(state: &Arc<Shared>, token: &str, password: &str) -> Result<Visit> {
        let registry = state.passes.client().await?;
        let opened = Internal(registry).open_share_link(token, password).await?;
        let (link, pass) = opened.ok_or_else(missing)?;
        let pass = state.secret.gate().open(&pass.text).ok_or_else(missing)?;
        let (client, connection) = state.holders.clients.of(Some(&pass)).await?;
        let view = client.at(Time(link.at));
        Ok(Visit {
            token: token.to_owned(),
            password: password.to_owned(),
            link,
            view,
            state: Arc::clone(state),
            _connection: connection,
        })
    }

    /// Fails if the link has ended since, or if its maker may no longer read what it shows.
    pub async fn check_again(&self) -> Result<()> {
        let again = Visit::begin(&self.state, &self.token, &self.password).await?;
        match again.find(&[]).await {
            // A download may finish after its file was deleted.
            Err(error) if error.code != Code::NotFound => Err(error),
            _ => Ok(()),
        }
    }

    /// The file or directory at these names below the link. The link of a file may end with the file's own
    /// name.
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
        // After a revoke, the directory may still lead to another grant of the maker.
        if !self.view.client().reads_all_of(found).await? {
            return Err(Code::Forbidden.with("the maker of the link may no longer read this"));
        }
        for name in names {
            found = self.child(found, name).await?;
        }
        Ok(found)
    }

    /// The name of what the link shows. A directory has the one that it had when the link was made.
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
            // A mount may still be writing it. No instant has such a file.
            directory.at(self.view.client().now()).lookup(name).await?;
        }
        Ok(inode)
    }

    pub async fn list(&self, directory: InodeId, after: Bytes) -> Result<Page> {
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
        entries.sort_by_key(|entry| !entry.target.is_directory());
        Ok(Page { entries, next, is_first })
    }

    /// `None` if it would take a walk of the tree: the cluster has totals only of the present.
    pub async fn total(&self, directory: InodeId, page: &Page) -> Option<Total> {
        if !page.is_first {
            return None;
        }
        if page.next.is_none() && !page.entries.iter().any(|entry| entry.target.is_directory()) {
            let sizes = || page.entries.iter().filter_map(as_file).map(|file| file.size);
            return Some(Total {
                files: sizes().count() as u64,
                bytes: sizes().fold(0, u64::saturating_add),
            });
        }
        if !self.view.time().is_unset() {
            return None;
        }
        let counting =
            async { self.view.client().census_within(TOTAL_PATIENCE).await?.usage(directory).await };
        let usage = tokio::time::timeout(2 * TOTAL_PATIENCE, counting).await.ok()?.ok()?;
        Some(Total { files: usage.files, bytes: usage.bytes })
    }
}
