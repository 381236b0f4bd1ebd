//! The object named `identity`, which marks a prefix of an object storage bucket as a block service.
//!
//! ```text
//! EggsFS bucket 1           2 if either of the last two lines is present, since 0.3.0 would not obey them
//! cluster ID                the cluster that first wrote this object
//! service ID
//! owner ID RESTORES         present after a restored cluster has taken over the bucket
//! key FINGERPRINT           present if the bucket's objects are encrypted
//! ```

use eggs_proto::{BlockServiceId, ClusterId};

use crate::fence::DiskOwner;

/// Maximum size of the object `identity`.
pub const BUCKET_IDENTITY_BYTES_MAX: u64 = 256;

/// The contents of a bucket's `identity` object.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BucketIdentity {
    pub formatted_by: ClusterId,
    pub service: BlockServiceId,
    pub owner: DiskOwner,
    /// Fingerprint of the key that encrypts the bucket's objects, or `None` if they are not encrypted.
    pub fingerprint: Option<u128>,
}

impl BucketIdentity {
    pub fn encode(&self) -> String {
        let BucketIdentity { formatted_by, service, owner, fingerprint } = self;
        let mut more = String::new();
        if owner.has_taken_over() {
            more += &format!("owner {} {}\n", owner.cluster, owner.restores);
        }
        if let Some(fingerprint) = fingerprint {
            more += &format!("key {fingerprint:032x}\n");
        }
        let version = if more.is_empty() { 1 } else { 2 };
        format!("EggsFS bucket {version}\ncluster {formatted_by}\nservice {service}\n{more}")
    }

    /// Parses an identity. Returns `None` if the text is damaged, or was written by a newer version.
    pub fn decode(text: &str) -> Option<BucketIdentity> {
        let value = |name: &str| text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
        let formatted_by = value("cluster")?.parse().ok()?;
        let service = value("service")?.parse().ok()?;
        let owner = match value("owner").and_then(|owner| owner.split_once(' ')) {
            Some((cluster, restores)) => {
                DiskOwner { cluster: cluster.parse().ok()?, restores: restores.parse().ok()? }
            }
            None => DiskOwner::first(formatted_by),
        };
        let fingerprint = value("key").and_then(|digits| u128::from_str_radix(digits, 16).ok());
        let identity = BucketIdentity { formatted_by, service, owner, fingerprint };
        // Comparing with the re-encoded text also rejects any line that was not understood.
        (identity.encode() == text).then_some(identity)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const IDS: &str = "cluster 11111111111111111111111111111111\nservice 0x0000000000000abc\n";
    const OWNER: &str = "owner 22222222222222222222222222222222 4294967295\n";
    const KEY: &str = "key 00000000000000000000000000000def\n";

    #[test]
    fn golden_identities() {
        let formatted_by = ClusterId([0x11; 16]);
        let first = DiskOwner::first(formatted_by);
        let later = DiskOwner { cluster: ClusterId([0x22; 16]), restores: u32::MAX };
        for (owner, fingerprint, text) in [
            (first, None, format!("EggsFS bucket 1\n{IDS}")),
            (later, None, format!("EggsFS bucket 2\n{IDS}{OWNER}")),
            (first, Some(0xdef), format!("EggsFS bucket 2\n{IDS}{KEY}")),
            (later, Some(0xdef), format!("EggsFS bucket 2\n{IDS}{OWNER}{KEY}")),
        ] {
            let identity =
                BucketIdentity { formatted_by, service: BlockServiceId(0xabc), owner, fingerprint };
            assert_eq!(identity.encode(), text);
            assert_eq!(BucketIdentity::decode(&text), Some(identity));
            assert!(text.len() as u64 <= BUCKET_IDENTITY_BYTES_MAX);
        }
    }

    #[test]
    fn unrecognized_identities_are_rejected() {
        for text in [
            String::new(),
            format!("EggsFS bucket 1\n{IDS}{KEY}"),
            format!("EggsFS bucket 2\n{IDS}"),
            format!("EggsFS bucket 3\n{IDS}{KEY}"),
            format!("EggsFS bucket 2\n{IDS}{OWNER}key none\n"),
            format!("EggsFS bucket 2\n{IDS}{KEY}more\n"),
        ] {
            assert_eq!(BucketIdentity::decode(&text), None, "{text}");
        }
    }
}
