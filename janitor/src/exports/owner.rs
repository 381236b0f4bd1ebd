//! Keeps a cluster that runs from a disk image of this cluster's machines out of an export's bucket. Unlike a
//! copy, an image has the same fingerprints for its metadata daemons' data directories.
//!
//! The bucket stores the latest [leader epoch](eggs_proto::leader_epochs) in a directory marker, which
//! programs do not mistake for a file.

use eggs_cloud::{Bucket, ErrorKind, Metadata};
use eggs_proto::names::EXPORT_OWNER;
use eggs_proto::{leader_epochs, pb};

use super::ExportRoundError;

const LEADER_EPOCH: &str = "reign";

/// Stores the last leader epoch of `known` in the bucket, unless another cluster has written there. An export
/// without an owner was just added or restored, and takes the bucket over.
pub(super) async fn mark(
    bucket: &Bucket,
    export: &pb::Export,
    known: &[pb::Reign],
) -> Result<(), ExportRoundError> {
    let Some(&last) = known.last() else { return Ok(()) };
    let key = format!("{EXPORT_OWNER}/");
    let found = unless_refused(bucket.head(&key).await)?;
    let noted = found.and_then(|found| leader_epochs::parse(found.metadata.get(LEADER_EPOCH)?));
    if !export.owner.is_empty() && noted.is_some_and(|noted| !leader_epochs::is_known(noted, known)) {
        return Err(ExportRoundError::Foreign);
    }
    let metadata = Metadata::from([(LEADER_EPOCH.to_owned(), leader_epochs::text(last))]);
    unless_refused(bucket.put(&key, Vec::new(), &metadata).await)
}

/// Ignores a bucket's refusal of a request for the ownership marker. If the server does not support directory
/// markers, or the credentials do not cover this one, the export runs without it.
fn unless_refused<T: Default>(answer: eggs_cloud::Result<T>) -> Result<T, ExportRoundError> {
    match answer {
        Err(error) if error.may_concern_one_key() && error.kind() != ErrorKind::Away => {
            tracing::warn!(%error, "an export cannot write its ownership marker to the bucket, so a copy of this cluster could also write there");
            Ok(T::default())
        }
        answer => answer.map_err(|error| ExportRoundError::Other(error.to_string())),
    }
}
