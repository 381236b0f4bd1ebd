//! Builds one page of versions and delete markers. `version_pages` finds them, and this module checks access
//! and describes them.

use std::time::SystemTime;

use eggs_client::Metadata;
use eggs_client::key_versions::VersionId;
use eggs_s3_core::key;
use eggs_s3_core::list::versions::Marker;
use eggs_s3_core::list::{Item, Node, Query};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use s3s::{S3ErrorCode, S3Result};

use super::list::{STATS_IN_FLIGHT, node};
use super::version_pages::{HistoryAccess, VersionListEntry, VersionPageReader};
use super::{Bucket, Object};
use crate::callers::Callers;
use crate::error::if_found;

#[derive(Debug)]
pub struct ListedVersion {
    pub id: VersionId,
    pub is_latest: bool,
    pub modified: SystemTime,
    /// The object, or `None` for a delete marker.
    pub object: Option<Object>,
}

impl ListedVersion {
    fn only(metadata: Metadata) -> ListedVersion {
        let object = Object::new(metadata);
        ListedVersion {
            id: VersionId::Null,
            is_latest: true,
            modified: object.modified(),
            object: Some(object),
        }
    }
}

/// A page, and where the next one begins if there may be more.
type VersionPage = (Vec<Item<ListedVersion>>, Option<Marker>);

impl Bucket {
    /// Lists one page of versions. `query.after` is the key marker. An unsigned request without the right to
    /// read history is refused when it reaches a versioned directory (S3-8).
    pub async fn list_versions(
        &self,
        callers: &Callers,
        query: Query,
        marker: &str,
    ) -> S3Result<VersionPage> {
        if !self.at.is_unset() {
            return self.list_past(query).await;
        }
        let shown = async {
            self.for_history(callers).await?.list_present(&query, marker, HistoryAccess::Shown).await
        };
        match Box::pin(shown).await {
            Err(error) if self.is_unsigned() && *error.code() == S3ErrorCode::AccessDenied => {
                Box::pin(self.list_present(&query, marker, HistoryAccess::Refused)).await
            }
            page => page,
        }
    }

    /// Returns whether the bucket still has a version or a delete marker, including in removed directories.
    pub async fn has_versions(&self) -> S3Result<bool> {
        VersionPageReader::new(self, self.key_place(&[]).await?, HistoryAccess::Shown).has_versions().await
    }

    /// Lists a past instant, at which each object has the single version `null`.
    async fn list_past(&self, query: Query) -> S3Result<VersionPage> {
        let (items, has_more) = self.list(query).await?;
        let last = items.last().filter(|_| has_more);
        let next =
            last.map(|last| Marker { key: last.key().to_owned(), version: VersionId::Null.to_string() });
        let items = items.into_iter().map(|item| match item {
            Item::Object(key, metadata) => Item::Object(key, ListedVersion::only(metadata)),
            Item::Prefix(prefix) => Item::Prefix(prefix),
        });
        Ok((items.collect(), next))
    }

    async fn list_present(
        &self,
        query: &Query,
        marker: &str,
        history: HistoryAccess,
    ) -> S3Result<VersionPage> {
        let Ok((names, _)) = key::split(&query.prefix) else {
            return self.top().await.map(|_| (Vec::new(), None));
        };
        let (place, living) = tokio::try_join!(self.key_place(&names), self.directory(&names))?;
        let pages = VersionPageReader::new(self, place, history);
        let top = living.map_or(Node::Other, |top| {
            pages.named_at.lock().insert(top.inode, top.named_at);
            node(top.inode, top.metadata)
        });
        let (items, next) = pages.list(query.clone(), marker.to_owned(), top).await?;
        let items = items.into_iter().map(|item| self.describe(item)).collect::<Vec<_>>();
        let items: Vec<_> = stream::iter(items).buffered(STATS_IN_FLIGHT).try_collect().await?;
        Ok((items.into_iter().flatten().collect(), next))
    }

    /// Describes a listed item. Returns `None` if it was collected in the meantime, or is the hard link of a
    /// special file.
    async fn describe(&self, item: Item<VersionListEntry>) -> S3Result<Option<Item<ListedVersion>>> {
        let (key, version) = match item {
            Item::Prefix(prefix) => return Ok(Some(Item::Prefix(prefix))),
            Item::Object(key, VersionListEntry::Only(metadata)) => {
                return Ok(Some(Item::Object(key, ListedVersion::only(*metadata))));
            }
            Item::Object(key, VersionListEntry::Version(version)) => (key, version),
        };
        let modified = eggs_client::system_time(version.since()).unwrap_or(SystemTime::UNIX_EPOCH);
        let mut listed =
            ListedVersion { id: version.id, is_latest: version.is_latest, modified, object: None };
        if !version.is_marker() {
            let metadata = if_found(self.caller.client.version_metadata(&version).await)?;
            let Some(metadata) = metadata.filter(Metadata::is_file) else { return Ok(None) };
            let object = Object::new(super::modified::of_version(metadata, version.since()));
            listed.object = Some(object);
        }
        Ok(Some(Item::Object(key, listed)))
    }
}
