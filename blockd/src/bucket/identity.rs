//! Reads and writes the object `identity` ([`eggs_blockd_core::bucket_identity`]), for a daemon and for a
//! restore.

use std::time::Duration;

use eggs_blockd_core::bucket_identity::{BUCKET_IDENTITY_BYTES_MAX, BucketIdentity};
use eggs_cloud::{ErrorKind, Metadata};
use eggs_proto::ClusterId;

use super::key::{BucketKey, KEY};
use super::{BLOCKS, backups, coding};

pub(super) const IDENTITY: &str = "identity";
/// A bucket that does not answer for this long is down.
pub(super) const PROBE_TIMEOUT: Duration = Duration::from_secs(10);

/// Why a bucket cannot be used.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Unusable {
    #[error("its object {IDENTITY} is missing: the bucket was emptied, or is a different bucket")]
    NoIdentity,
    #[error("it belongs to another cluster, or to a newer version")]
    Unknown,
    #[error("it is encrypted, and {KEY} is not set")]
    KeyMissing,
    #[error("it is encrypted with a different key than {KEY}")]
    WrongKey,
    #[error("it is encrypted, but its object {IDENTITY} was replaced by one that marks it as unencrypted")]
    MadePlain,
    #[error("{0}")]
    Failed(String),
}

impl From<eggs_cloud::Error> for Unusable {
    fn from(error: eggs_cloud::Error) -> Unusable {
        Unusable::Failed(error.to_string())
    }
}

/// Reads an object as text. Returns `None` if the object does not exist.
pub(super) async fn read_text(
    objects: &eggs_cloud::Bucket,
    path: &str,
    bytes_max: u64,
) -> eggs_cloud::Result<Option<String>> {
    match objects.within(PROBE_TIMEOUT).read(path, 0, bytes_max).await {
        Ok((_, pieces)) => Ok(Some(String::from_utf8_lossy(&pieces.concat()).into_owned())),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

pub(crate) async fn read(objects: &eggs_cloud::Bucket) -> Result<BucketIdentity, Unusable> {
    let text = read_text(objects, IDENTITY, BUCKET_IDENTITY_BYTES_MAX).await?;
    BucketIdentity::decode(&text.ok_or(Unusable::NoIdentity)?).ok_or(Unusable::Unknown)
}

/// Replaces the bucket's `identity` object.
pub(crate) async fn write(objects: &eggs_cloud::Bucket, identity: &BucketIdentity) -> eggs_cloud::Result<()> {
    objects.within(PROBE_TIMEOUT).put(IDENTITY, vec![identity.encode().into()], &Metadata::new()).await
}

/// Initializes an unused prefix as a block service, which is encrypted if there is a key. If several hosts
/// race, returns the identity that the first one wrote.
pub(super) async fn create(
    objects: &eggs_cloud::Bucket,
    cluster: ClusterId,
    key: Option<&BucketKey>,
) -> Result<BucketIdentity, Unusable> {
    let objects = objects.within(PROBE_TIMEOUT);
    let has_blocks = !objects.list(BLOCKS, None).await?.objects.is_empty();
    if has_blocks || !backups::list(&objects, None).await?.names.is_empty() {
        let what = if has_blocks { "objects in blocks/" } else { "backups" };
        return Err(Unusable::Failed(format!("it contains {what}, but no object {IDENTITY}")));
    }
    let new = coding::new_identity(cluster, &objects.address().to_string(), key);
    match objects.put_new(IDENTITY, vec![new.encode().into()], &Metadata::new()).await {
        Ok(()) => Ok(new),
        Err(error) if error.kind() == ErrorKind::Exists => read(&objects).await,
        Err(error) => Err(error.into()),
    }
}
