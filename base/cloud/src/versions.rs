//! Detects whether a bucket keeps deleted objects as old versions. This module never changes the bucket,
//! because the operator may rely on the versions for protection.

use futures_util::future::BoxFuture;
use object_store::ObjectStoreExt as _;
use serde::Deserialize;
use serde::de::{DeserializeOwned, IgnoredAny};

use crate::{Bucket, Error, ErrorKind, Provider, Result};

/// Whether a bucket keeps deleted objects as old versions.
#[doc(hidden)]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OldVersions {
    /// No old versions were found, or a lifecycle rule expires them.
    Freed,
    /// The bucket has versioning, but its lifecycle rules or its versions cannot be read.
    PerhapsKept,
    Kept,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Versioning {
    status: String,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Lifecycle {
    rule: Vec<LifecycleRuleXml>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct LifecycleRuleXml {
    status: String,
    prefix: String,
    filter: Filter,
    noncurrent_version_expiration: Option<Expiration>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Filter {
    prefix: String,
    tag: Vec<IgnoredAny>,
    object_size_greater_than: u64,
    object_size_less_than: u64,
    and: Option<Box<Filter>>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Expiration {
    newer_noncurrent_versions: u64,
}

/// One page of a listing of object versions, from any cloud provider.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct VersionsPage {
    version: Vec<ListedObjectVersion>,
    next_key_marker: String,
    next_version_id_marker: String,
    blobs: Blobs,
    next_marker: String,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Blobs {
    blob: Vec<ListedObjectVersion>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct ListedObjectVersion {
    version_id: String,
    #[serde(alias = "IsCurrentVersion")]
    is_latest: bool,
}

impl Lifecycle {
    fn expires_all_below(&self, prefix: &str) -> bool {
        self.rule.iter().any(|rule| {
            let expiration = rule.noncurrent_version_expiration.as_ref();
            let spares_none = expiration.is_some_and(|expiration| expiration.newer_noncurrent_versions == 0);
            spares_none
                && rule.status == "Enabled"
                && prefix.starts_with(&rule.prefix)
                && rule.filter.covers(prefix)
        })
    }
}

impl Filter {
    fn covers(&self, prefix: &str) -> bool {
        prefix.starts_with(&self.prefix)
            && self.tag.is_empty()
            && self.object_size_greater_than == 0
            && self.object_size_less_than == 0
            && self.and.as_ref().is_none_or(|and| and.covers(prefix))
    }
}

impl VersionsPage {
    fn has_old_version(&self) -> bool {
        let of_azure = self.blobs.blob.iter().filter(|blob| !blob.version_id.is_empty());
        self.version.iter().chain(of_azure).any(|version| !version.is_latest)
    }

    /// Returns the query parameters to append to request the next page, or an empty string if this is the
    /// last page.
    fn continuation(&self) -> String {
        let markers = [
            ("key-marker", &self.next_key_marker),
            ("version-id-marker", &self.next_version_id_marker),
            ("marker", &self.next_marker),
        ];
        markers
            .into_iter()
            .filter(|(_, value)| !value.is_empty())
            .map(|(name, value)| parameter(name, value))
            .collect()
    }
}

impl Bucket {
    /// Checks whether the bucket keeps old versions of the objects below `folder`. `sample` is the path of
    /// any existing object.
    ///
    /// # Errors
    /// Fails only with `Away`. It is not an error if the credentials do not permit these queries.
    #[doc(hidden)]
    pub fn old_versions<'a>(
        &'a self,
        folder: &'a str,
        sample: &'a str,
    ) -> BoxFuture<'a, Result<OldVersions>> {
        Box::pin(async move {
            let prefix = self.address.key(folder);
            let versioning = match self.address.provider {
                Provider::Azure => None,
                _ => unless_refused(self.document::<Versioning>("versioning").await)?,
            };
            if versioning.as_ref().is_some_and(|versioning| versioning.status.is_empty()) {
                return Ok(OldVersions::Freed);
            }
            let rules = self.lifecycle().await?;
            if rules.as_ref().is_some_and(|rules| rules.expires_all_below(&prefix)) {
                return Ok(OldVersions::Freed);
            }
            Ok(match unless_refused(self.has_old_version(&prefix).await)? {
                Some(true) if rules.is_some() => OldVersions::Kept,
                Some(true) => OldVersions::PerhapsKept,
                None if versioning.is_some() || self.has_version_id(sample).await? => {
                    OldVersions::PerhapsKept
                }
                _ => OldVersions::Freed,
            })
        })
    }

    /// Returns the bucket's lifecycle rules, or `None` if they cannot be read.
    async fn lifecycle(&self) -> Result<Option<Lifecycle>> {
        if self.address.provider != Provider::S3 {
            return Ok(None);
        }
        match self.document("lifecycle").await {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(Some(Lifecycle::default())),
            rules => unless_refused(rules),
        }
    }

    pub(crate) async fn has_old_version(&self, prefix: &str) -> Result<bool> {
        let listing = match self.address.provider {
            Provider::Azure => "restype=container&comp=list&include=versions",
            Provider::Google => "versions=true",
            _ => "versions",
        };
        let mut continuation = String::new();
        loop {
            let page: VersionsPage =
                self.document(&[listing, &parameter("prefix", prefix), &continuation].concat()).await?;
            let next = page.continuation();
            if page.has_old_version() || next.is_empty() || next == continuation {
                return Ok(page.has_old_version());
            }
            continuation = next;
        }
    }

    /// Returns whether the object at `path` has a version id. Requires only permission to read the object.
    async fn has_version_id(&self, path: &str) -> Result<bool> {
        let found = self.retrying(|| async { Ok(self.store.head(&self.address.path(path)?).await?) }).await;
        Ok(unless_refused(found)?.is_some_and(|found| found.version.is_some_and(|id| id != "null")))
    }

    async fn document<T: DeserializeOwned>(&self, query: &str) -> Result<T> {
        parse(&self.get_with_query(None, query, &[]).await?)
    }
}

fn parse<T: DeserializeOwned>(xml: &[u8]) -> Result<T> {
    quick_xml::de::from_reader(xml).map_err(|_| Error::new(ErrorKind::Refused, "the response is not valid"))
}

fn unless_refused<T>(answer: Result<T>) -> Result<Option<T>> {
    match answer {
        Err(error) if error.kind() == ErrorKind::Away => Err(error),
        answer => Ok(answer.ok()),
    }
}

fn parameter(name: &str, value: &str) -> String {
    let encoded = value.bytes().map(|byte| {
        if byte.is_ascii_alphanumeric() || b"-._~".contains(&byte) {
            char::from(byte).to_string()
        } else {
            format!("%{byte:02X}")
        }
    });
    format!("&{name}={}", encoded.collect::<String>())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_rule_that_expires_all_old_versions_counts() {
        let rule = "<L><Rule><Status>Enabled</Status><Filter/><NoncurrentVersionExpiration>\
                    <NoncurrentDays>7</NoncurrentDays></NoncurrentVersionExpiration></Rule></L>";
        for (from, to, counts) in [
            ("", "", true),
            ("<Filter/>", "<Filter><Prefix>a/</Prefix></Filter>", true),
            ("<Filter/>", "<Filter><Prefix>a/blocks/0</Prefix></Filter>", false),
            ("<Filter/>", "<Prefix>b</Prefix>", false),
            ("<Filter/>", "<Filter><And><Prefix/><Tag><Key>k</Key></Tag></And></Filter>", false),
            ("<Filter/>", "<Filter><ObjectSizeLessThan>9</ObjectSizeLessThan></Filter>", false),
            ("Enabled", "Disabled", false),
            ("Expiration", "Transition", false),
            ("NoncurrentDays", "NewerNoncurrentVersions", false),
        ] {
            let rules: Lifecycle = parse(rule.replace(from, to).as_bytes()).unwrap();
            assert_eq!(rules.expires_all_below("a/blocks/"), counts, "{to}");
        }
    }

    #[test]
    fn delete_markers_and_current_objects_are_not_old_versions() {
        let current = "<Version><IsLatest>true</IsLatest></Version><DeleteMarker><IsLatest>false</IsLatest></DeleteMarker>";
        let blob = |fields: &str| format!("<Blobs><Blob><Name>n</Name>{fields}</Blob></Blobs><NextMarker/>");
        for (entries, has_old, next) in [
            (format!("{current}<NextKeyMarker>a/b</NextKeyMarker>"), false, "&key-marker=a%2Fb"),
            (format!("{current}<Version><IsLatest>false</IsLatest></Version>"), true, ""),
            (blob(""), false, ""),
            (blob("<VersionId>1</VersionId><IsCurrentVersion>true</IsCurrentVersion>"), false, ""),
            (blob("<VersionId>1</VersionId>"), true, ""),
        ] {
            let page: VersionsPage = parse(format!("<Page>{entries}</Page>").as_bytes()).unwrap();
            assert_eq!((page.has_old_version(), &page.continuation()[..]), (has_old, next), "{entries}");
        }
    }
}
