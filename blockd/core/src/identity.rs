//! The identity file, which marks a directory as a disk of a cluster.
//!
//! Each disk has one small file, which is written when the disk is formatted, and again only when a restore
//! takes the disk over ([`crate::fence`]). The file is binary because nobody should edit it: the certificates
//! of all blocks depend on the id and the key. Its CRC distinguishes a damaged file from a different one. All
//! integers are little-endian.
//!
//! ```text
//! offset  size  field
//!      0     8  magic "EGGSDISK"
//!      8     4  format version; a newer version is rejected before any later field is read
//!     12     4  length of the whole file in bytes, CRC included
//!     16    16  id of the cluster that formatted the disk; record headers contain this id
//!     32     8  block service id, never 0
//!     40    32  secret key of the certificates
//!     72     8  when the disk was formatted, nanoseconds since the Unix epoch
//!     80     1  storage class, 2 and up
//!     81     1  n: length of the failure domain in bytes, 1 to 64
//!     82     n  failure domain at formatting time, UTF-8 (informational: the configured one applies)
//!   82+n    16  only in version 4: id of the cluster that has taken the disk over
//!   98+n     4  only in version 4: that cluster's count of restores, never 0
//!    end     4  CRC-32 (ISO-HDLC) of all preceding bytes
//! ```

use eggs_proto::limits::{CLASS_INLINE, FAILURE_DOMAIN_BYTES_MAX};
use eggs_proto::{BlockServiceId, ClusterId, Time, mac};

use crate::fence::DiskOwner;

/// Version of the on-disk format. Version 3 has segments. Version 2, which had one file per block, is
/// rejected, and so are newer versions.
pub const DISK_FORMAT: u32 = 3;
/// Format version of the identity file on a disk that a restored cluster has taken over. Earlier releases
/// must reject such a disk. The disk's other files keep [`DISK_FORMAT`].
const OWNED_FORMAT: u32 = 4;

/// Name of the identity file in the folder of a disk.
pub const IDENTITY_FILE: &str = "identity";
/// The name of the identity file while a disk is being formatted. The directory is not a disk until the file
/// has been renamed.
pub const IDENTITY_FILE_NEW: &str = "identity.new";
/// Maximum size of an identity file of this version.
pub const IDENTITY_BYTES_MAX: usize = FIXED + FAILURE_DOMAIN_BYTES_MAX + OWNER + CRC;

const MAGIC: [u8; 8] = *b"EGGSDISK";
const FIXED: usize = 82;
const OWNER: usize = 20;
const CRC: usize = 4;

/// The contents of a disk's identity file.
#[derive(Clone, PartialEq, Eq)]
pub struct Identity {
    /// The cluster that formatted the disk, which may not be its [`DiskOwner`].
    pub cluster: ClusterId,
    pub service: BlockServiceId,
    pub key: mac::Key,
    pub formatted_at: Time,
    /// The storage class, 2 or higher.
    pub storage_class: u8,
    /// The failure domain in which the disk was formatted, 1 to 64 bytes long.
    pub failure_domain: String,
}

impl std::fmt::Debug for Identity {
    /// Omits the secret key, because debug output goes to logs.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Identity")
            .field("cluster", &self.cluster)
            .field("service", &self.service)
            .field("storage_class", &self.storage_class)
            .field("failure_domain", &self.failure_domain)
            .finish_non_exhaustive()
    }
}

/// The reason why an identity cannot be decoded or encoded.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum IdentityError {
    #[error("format version {found} is newer than this program's ({OWNED_FORMAT})")]
    Newer { found: u32 },
    #[error(
        "format version {found} is no longer supported (this program uses {DISK_FORMAT}): empty the disk, or use the program that wrote it"
    )]
    Older { found: u32 },
    #[error("the identity file is damaged: {0}")]
    Damaged(&'static str),
    #[error("invalid identity: {0}")]
    Invalid(&'static str),
}

impl Identity {
    /// Returns the bytes of the identity file.
    ///
    /// # Errors
    /// `Invalid` if a field has a value that decoding would reject.
    pub fn encode(&self) -> Result<Vec<u8>, IdentityError> {
        self.encode_owned(DiskOwner::first(self.cluster))
    }

    /// Like `encode`, but for a disk that a restore may have taken over.
    ///
    /// # Errors
    /// Same as [`Identity::encode`].
    pub fn encode_owned(&self, owner: DiskOwner) -> Result<Vec<u8>, IdentityError> {
        self.validate().map_err(IdentityError::Invalid)?;
        if owner.cluster.0 == [0; 16] || !owner.has_taken_over() && owner.cluster != self.cluster {
            return Err(IdentityError::Invalid("its owner is not a restored cluster"));
        }
        let version = if owner.has_taken_over() { OWNED_FORMAT } else { DISK_FORMAT };
        let domain = self.failure_domain.as_bytes();
        let length = FIXED + domain.len() + owner_bytes(version) + CRC;
        let mut bytes = Vec::with_capacity(length);
        bytes.extend_from_slice(&MAGIC);
        bytes.extend_from_slice(&version.to_le_bytes());
        bytes.extend_from_slice(&(length as u32).to_le_bytes());
        bytes.extend_from_slice(&self.cluster.0);
        bytes.extend_from_slice(&self.service.0.to_le_bytes());
        bytes.extend_from_slice(&self.key);
        bytes.extend_from_slice(&self.formatted_at.0.to_le_bytes());
        bytes.push(self.storage_class);
        bytes.push(domain.len() as u8);
        bytes.extend_from_slice(domain);
        if owner.has_taken_over() {
            bytes.extend_from_slice(&owner.cluster.0);
            bytes.extend_from_slice(&owner.restores.to_le_bytes());
        }
        let crc = crc32fast::hash(&bytes);
        bytes.extend_from_slice(&crc.to_le_bytes());
        debug_assert_eq!(bytes.len(), length);
        Ok(bytes)
    }

    /// Decodes an identity file.
    ///
    /// # Errors
    /// `Newer` or `Older` if the file has an unsupported version, and `Damaged` for anything else that is not
    /// an identity.
    pub fn decode(bytes: &[u8]) -> Result<Identity, IdentityError> {
        Identity::decode_owned(bytes).map(|(identity, _)| identity)
    }

    /// Like `decode`, but also returns the owner of the disk.
    ///
    /// # Errors
    /// Same as [`Identity::decode`].
    pub fn decode_owned(bytes: &[u8]) -> Result<(Identity, DiskOwner), IdentityError> {
        let damaged = IdentityError::Damaged;
        if bytes.get(..8) != Some(&MAGIC[..]) {
            return Err(damaged("it does not begin with EGGSDISK"));
        }
        let version = u32_at(bytes, 8).ok_or(damaged("it is truncated"))?;
        if version > OWNED_FORMAT {
            return Err(IdentityError::Newer { found: version });
        }
        if version == 0 {
            return Err(damaged("its version is 0"));
        }
        if version < DISK_FORMAT {
            return Err(IdentityError::Older { found: version });
        }
        let length = u32_at(bytes, 12).ok_or(damaged("it is truncated"))?;
        // Ignore trailing zeros. A takeover of a full disk first extends the file to make space for the owner
        // fields, and leaves these zeros if it is then interrupted.
        let bytes = bytes.strip_suffix(&[0; OWNER]).unwrap_or(bytes);
        if length as usize != bytes.len() || bytes.len() < FIXED + CRC {
            return Err(damaged("its size does not match its length field"));
        }
        let (body, crc) = bytes.split_at(bytes.len() - CRC);
        if u32_at(crc, 0) != Some(crc32fast::hash(body)) {
            return Err(damaged("its CRC is wrong"));
        }
        if body.len() != FIXED + usize::from(body[81]) + owner_bytes(version) {
            return Err(damaged("its failure domain does not match its length field"));
        }
        let (body, owner) = body.split_at(body.len() - owner_bytes(version));
        let identity = Identity {
            cluster: ClusterId::from_bytes(&body[16..32]).ok_or(damaged("its cluster id is null"))?,
            service: BlockServiceId(u64_at(body, 32).ok_or(damaged("it is truncated"))?),
            key: body[40..72].try_into().map_err(|_| damaged("it is truncated"))?,
            formatted_at: Time(u64_at(body, 72).ok_or(damaged("it is truncated"))?),
            storage_class: body[80],
            failure_domain: std::str::from_utf8(&body[FIXED..])
                .map_err(|_| damaged("its failure domain is not UTF-8"))?
                .to_owned(),
        };
        identity.validate().map_err(damaged)?;
        let owner = match version {
            OWNED_FORMAT => decode_owner(owner).ok_or(damaged("its owner is not a restored cluster"))?,
            _ => DiskOwner::first(identity.cluster),
        };
        Ok((identity, owner))
    }

    fn validate(&self) -> Result<(), &'static str> {
        if self.service.0 == 0 {
            return Err("the block service id is 0");
        }
        if self.storage_class <= CLASS_INLINE {
            return Err("the storage class is not valid for a disk");
        }
        failure_domain(&self.failure_domain)
    }
}

/// Checks that `domain` is a valid name for a failure domain.
///
/// # Errors
/// A description of the problem.
pub fn failure_domain(domain: &str) -> Result<(), &'static str> {
    if domain.is_empty() || domain.len() > FAILURE_DOMAIN_BYTES_MAX {
        return Err("a failure domain must have 1 to 64 bytes");
    }
    if domain.chars().any(char::is_control) {
        return Err("a failure domain must not contain control characters");
    }
    Ok(())
}

fn owner_bytes(version: u32) -> usize {
    if version == OWNED_FORMAT { OWNER } else { 0 }
}

fn decode_owner(bytes: &[u8]) -> Option<DiskOwner> {
    let cluster = ClusterId::from_bytes(bytes.get(..16)?)?;
    let owner = DiskOwner { cluster, restores: u32_at(bytes, 16)? };
    owner.has_taken_over().then_some(owner)
}

fn u32_at(bytes: &[u8], at: usize) -> Option<u32> {
    Some(u32::from_le_bytes(bytes.get(at..at + 4)?.try_into().ok()?))
}

fn u64_at(bytes: &[u8], at: usize) -> Option<u64> {
    Some(u64::from_le_bytes(bytes.get(at..at + 8)?.try_into().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const RESTORED: DiskOwner = DiskOwner { cluster: ClusterId([0x77; 16]), restores: 2 };

    fn identity() -> Identity {
        Identity {
            cluster: ClusterId([0x11; 16]),
            service: BlockServiceId(0x2222_3333_4444_5555),
            key: [0x66; 32],
            formatted_at: Time(0x0102_0304_0506_0708),
            storage_class: 3,
            failure_domain: "rack-7".into(),
        }
    }

    fn hex(bytes: &[u8]) -> String {
        bytes.iter().map(|byte| format!("{byte:02x}")).collect()
    }

    #[test]
    fn golden_identity() {
        let bytes = identity().encode().unwrap();
        let golden = concat!(
            "454747534449534b", // EGGSDISK
            "03000000",         // version
            "5c000000",         // 92 bytes
            "11111111111111111111111111111111",
            "5555444433332222",
            "6666666666666666666666666666666666666666666666666666666666666666",
            "0807060504030201",
            "03",
            "06",
            "7261636b2d37",
            "1f074bce",
        );
        assert_eq!(hex(&bytes), golden);
        assert_eq!(Identity::decode(&bytes), Ok(identity()));

        let owned = identity().encode_owned(RESTORED).unwrap();
        let owner = concat!("77777777777777777777777777777777", "02000000");
        let same = &golden[32..golden.len() - 8];
        assert_eq!(
            hex(&owned),
            ["454747534449534b", "04000000", "70000000", same, owner, "a8e64e36"].concat()
        );
        assert_eq!(Identity::decode_owned(&owned), Ok((identity(), RESTORED)));
    }

    #[test]
    fn the_longest_identity_fits() {
        let longest = Identity { failure_domain: "d".repeat(64), ..identity() };
        assert_eq!(longest.encode_owned(RESTORED).unwrap().len(), IDENTITY_BYTES_MAX);
    }

    #[test]
    fn newer_version_is_distinguished_from_damage() {
        let mut bytes = identity().encode().unwrap();
        bytes[8] = 5;
        assert_eq!(Identity::decode(&bytes), Err(IdentityError::Newer { found: 5 }));
        // The contents of a newer version after its version number are not read.
        assert_eq!(Identity::decode(&bytes[..12]), Err(IdentityError::Newer { found: 5 }));
        bytes[8] = 2;
        assert_eq!(Identity::decode(&bytes), Err(IdentityError::Older { found: 2 }));
        bytes[8] = 0;
        assert!(matches!(Identity::decode(&bytes), Err(IdentityError::Damaged(_))));
    }

    #[test]
    fn invalid_identity_is_not_encoded() {
        for bad in [
            Identity { service: BlockServiceId(0), ..identity() },
            Identity { storage_class: CLASS_INLINE, ..identity() },
            Identity { failure_domain: String::new(), ..identity() },
            Identity { failure_domain: "x".repeat(65), ..identity() },
            Identity { failure_domain: "a\nb".into(), ..identity() },
        ] {
            assert!(matches!(bad.encode(), Err(IdentityError::Invalid(_))), "{bad:?}");
        }
        assert!(identity().encode_owned(DiskOwner { restores: 0, ..RESTORED }).is_err());
    }

    #[test]
    fn every_bit_flip_and_truncation_is_detected() {
        for good in [identity().encode().unwrap(), identity().encode_owned(RESTORED).unwrap()] {
            for bit in 0..good.len() * 8 {
                let mut bytes = good.clone();
                bytes[bit / 8] ^= 1 << (bit % 8);
                assert!(Identity::decode(&bytes).is_err(), "bit {bit}");
            }
            for length in 0..good.len() {
                assert!(Identity::decode(&good[..length]).is_err(), "{length} bytes");
            }
        }
    }

    proptest! {
        #[test]
        fn hostile_bytes_are_an_error_or_an_identity(
            tail in proptest::collection::vec(any::<u8>(), 0..200),
            prefix in 0usize..4,
            fix_crc in any::<bool>(),
        ) {
            let mut bytes = Vec::new();
            if prefix > 0 { bytes.extend_from_slice(&MAGIC); }
            if prefix > 1 { bytes.extend_from_slice(&DISK_FORMAT.to_le_bytes()); }
            if prefix > 2 { bytes.extend_from_slice(&((20 + tail.len()) as u32).to_le_bytes()); }
            bytes.extend_from_slice(&tail);
            if fix_crc { let crc = crc32fast::hash(&bytes); bytes.extend_from_slice(&crc.to_le_bytes()); }
            if let Ok(identity) = Identity::decode(&bytes) {
                prop_assert_eq!(identity.encode().unwrap(), bytes);
            }
        }

        #[test]
        fn identity_round_trips(
            service in 1u64.., class in 2u8.., domain in "[a-zäöü0-9.-]{1,20}",
            key in any::<[u8; 32]>(), cluster in any::<[u8; 16]>(), at in any::<u64>(),
        ) {
            prop_assume!(cluster != [0; 16]);
            let identity = Identity {
                cluster: ClusterId(cluster), service: BlockServiceId(service), key,
                formatted_at: Time(at), storage_class: class, failure_domain: domain,
            };
            prop_assert_eq!(Identity::decode(&identity.encode().unwrap()), Ok(identity));
        }
    }
}
