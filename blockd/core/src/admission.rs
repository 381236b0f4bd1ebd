//! Decides which requests are accepted, by checking headers, certificates, sizes, ranges, free space, and the
//! bytes as they arrive.
//!
//! Every rejection is a [`BlockError`]. The caller adds a description of the request.

use eggs_proto::limits::{BLOCK_BYTES_MAX, DATA_MESSAGE_BYTES, PROTOCOL_VERSION, RESERVED_BLOCK_BYTES_MAX};
use eggs_proto::{BlockError, BlockId, BlockServiceId, ClusterId, mac, pb};

use crate::identity::Identity;
use crate::record::PageSums;
use crate::record::record_bytes_max;

/// Divisor for the reserve: by default, 1/64 of a disk is kept free.
const RESERVE_SHARE: u64 = 64;
/// Minimum space that is kept free on a disk (the reserve), enough for a few directories and for the file
/// system itself.
const RESERVE_BYTES_MIN: u64 = 1 << 20;
/// Maximum space that is kept free on a disk (the reserve). Even a large disk needs no more.
const RESERVE_BYTES_MAX: u64 = 4 << 30;
/// Space that is reserved for metadata on the same file system (`eggsctl up`, hosts with one disk), so that
/// files can still be removed when there is no space for blocks.
const METADATA_BYTES: u64 = 192 << 20;
/// Divisor that caps `METADATA_BYTES` on a small file system, at a quarter of its capacity.
const METADATA_SHARE: u64 = 4;
/// Space that backups leave free for metadata, capped by `BESIDE_BACKUPS_SHARE` on a small file system. With
/// less free space, three metadata stores on that file system would keep rejecting operations that add data.
const BESIDE_BACKUPS_BYTES: u64 = 128 << 20;
const BESIDE_BACKUPS_SHARE: u64 = 8;

/// Checks the header of a request.
///
/// # Errors
/// `Malformed` without a header, `UnsupportedVersion`, `WrongCluster`.
pub fn check_header(header: Option<&pb::RequestHeader>, cluster: ClusterId) -> Result<(), BlockError> {
    let header = header.ok_or(BlockError::Malformed)?;
    if header.version != PROTOCOL_VERSION {
        return Err(BlockError::UnsupportedVersion);
    }
    if ClusterId::from_bytes(&header.cluster_id) != Some(cluster) {
        return Err(BlockError::WrongCluster);
    }
    Ok(())
}

/// An accepted write. Only bytes with this size and CRC can become the block.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WriteAdmission {
    pub block: BlockId,
    /// The block's size, from 1 to [`BLOCK_BYTES_MAX`].
    pub size: u32,
    pub crc: u32,
    /// The signed proof of the write, which is returned to the writer once the block is durable (BL-1).
    pub proof: mac::Mac,
}

impl WriteAdmission {
    /// Decides from a write's first message whether the write is accepted (BL-3).
    ///
    /// # Errors
    /// `UnknownBlockService`, `WrongSize`, `BadCertificate`.
    pub fn decide(identity: &Identity, start: &pb::WriteStart) -> Result<WriteAdmission, BlockError> {
        if BlockServiceId(start.block_service) != identity.service {
            return Err(BlockError::UnknownBlockService);
        }
        if !(1..=BLOCK_BYTES_MAX).contains(&start.size) {
            return Err(BlockError::WrongSize);
        }
        let key = &identity.key;
        let service = identity.service;
        let block = BlockId(start.block);
        let expected = mac::write_certificate(key, service, block, start.size, start.crc);
        let fits_reserved_place = || {
            start.size <= RESERVED_BLOCK_BYTES_MAX
                && mac::matches(&mac::reserved_certificate(key, service, block), &start.certificate)
        };
        if !mac::matches(&expected, &start.certificate) && !fits_reserved_place() {
            return Err(BlockError::BadCertificate);
        }
        let proof = mac::write_proof(key, service, block, start.size, start.crc);
        Ok(WriteAdmission { block, size: start.size, crc: start.crc, proof })
    }
}

/// Decides whether a block may be erased (BL-3). Returns the signed proof of erasure, which may be sent only
/// once the erasure is durable (BL-5).
///
/// # Errors
/// `UnknownBlockService`, `BadCertificate`.
pub fn admit_erase(identity: &Identity, request: &pb::EraseBlock) -> Result<mac::Mac, BlockError> {
    if BlockServiceId(request.block_service) != identity.service {
        return Err(BlockError::UnknownBlockService);
    }
    let key = &identity.key;
    let service = identity.service;
    let block = BlockId(request.block);
    if !mac::matches(&mac::erase_certificate(key, service, block), &request.certificate) {
        return Err(BlockError::BadCertificate);
    }
    Ok(mac::erase_proof(key, service, block))
}

/// Checks that `length` bytes from `offset` lie inside a block of `size` bytes.
///
/// # Errors
/// `OutOfRange`.
pub fn check_range(size: u32, offset: u32, length: u32) -> Result<(), BlockError> {
    match offset.checked_add(length) {
        Some(end) if end <= size => Ok(()),
        _ => Err(BlockError::OutOfRange),
    }
}

/// Returns the number of bytes of a disk that blocks may not use (BL-10).
pub fn reserve(capacity_bytes: u64) -> u64 {
    let for_metadata = METADATA_BYTES.min(capacity_bytes / METADATA_SHARE);
    (capacity_bytes / RESERVE_SHARE).max(for_metadata).clamp(RESERVE_BYTES_MIN, RESERVE_BYTES_MAX)
}

/// The space of a disk, as its file system reports it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Space {
    pub capacity_bytes: u64,
    /// Free bytes, including the reserved space that blocks may not use.
    pub free_bytes: u64,
}

impl Space {
    /// Returns the number of bytes that blocks can still use.
    pub fn available_bytes(self) -> u64 {
        self.free_bytes.saturating_sub(reserve(self.capacity_bytes))
    }

    /// Checks that a block of `size` bytes fits, given that `promised_bytes` are reserved for other blocks
    /// that are still arriving (BL-10).
    ///
    /// # Errors
    /// `NoSpace`.
    pub fn admit(self, size: u32, promised_bytes: u64) -> Result<(), BlockError> {
        self.admit_bytes(record_bytes_max(size), promised_bytes)
    }

    /// Like `admit`, but for records that take `bytes` in total.
    ///
    /// # Errors
    /// `NoSpace`.
    pub fn admit_bytes(self, bytes: u64, promised_bytes: u64) -> Result<(), BlockError> {
        let wanted = bytes.saturating_add(promised_bytes);
        if wanted <= self.available_bytes() { Ok(()) } else { Err(BlockError::NoSpace) }
    }

    /// Checks that a backup file fits. Backups may use up to half of the disk's reserved space, because
    /// garbage on a full disk is freed only after a backup. The other half is kept for the journal, and for
    /// metadata on the same file system.
    ///
    /// # Errors
    /// `NoSpace`.
    pub fn admit_backup(self, bytes: u64) -> Result<(), BlockError> {
        let for_metadata = BESIDE_BACKUPS_BYTES.min(self.capacity_bytes / BESIDE_BACKUPS_SHARE);
        let available = self.free_bytes.saturating_sub(for_metadata.max(reserve(self.capacity_bytes) / 2));
        if bytes <= available { Ok(()) } else { Err(BlockError::NoSpace) }
    }
}

/// Counts the bytes of one block as they arrive, and computes their CRC.
#[derive(Debug, Clone)]
pub struct Receiving {
    size: u32,
    crc: u32,
    received: u32,
    sums: PageSums,
}

impl Receiving {
    /// Starts receiving a block that is stored without page checksums.
    pub fn new(size: u32, crc: u32) -> Receiving {
        Receiving { size, crc, received: 0, sums: PageSums::new(BlockId(0), 0) }
    }

    pub fn of(&WriteAdmission { block, size, crc, .. }: &WriteAdmission) -> Receiving {
        Receiving { size, crc, received: 0, sums: PageSums::new(block, size) }
    }

    /// Adds the next chunk of the block's data.
    ///
    /// # Errors
    /// `Malformed` for an empty or oversized chunk (an endless stream of empty chunks would occupy a write
    /// slot), or `WrongSize` if there are more bytes than the write certificate allows.
    pub fn push(&mut self, piece: &[u8]) -> Result<(), BlockError> {
        if piece.is_empty() || piece.len() > DATA_MESSAGE_BYTES {
            return Err(BlockError::Malformed);
        }
        if piece.len() > self.missing() as usize {
            return Err(BlockError::WrongSize);
        }
        self.received += piece.len() as u32;
        self.sums.push(piece);
        Ok(())
    }

    /// Adds a whole block that arrived in one piece.
    ///
    /// # Errors
    /// `WrongSize` if its length is not the certified one.
    pub fn push_all(&mut self, bytes: &[u8]) -> Result<(), BlockError> {
        if bytes.len() != self.missing() as usize {
            return Err(BlockError::WrongSize);
        }
        self.received = self.size;
        self.sums.push(bytes);
        Ok(())
    }

    /// Returns the number of bytes that have yet to arrive.
    pub fn missing(&self) -> u32 {
        self.size - self.received
    }

    /// Checks that the block is complete and has the expected CRC.
    ///
    /// # Errors
    /// `WrongSize` if bytes are missing, `WrongCrc`.
    pub fn finish(self) -> Result<(), BlockError> {
        self.into_sums().map(drop)
    }

    /// Like `finish`, but also returns the block's page checksums in their stored form.
    ///
    /// # Errors
    /// Same as [`Receiving::finish`].
    pub fn into_sums(self) -> Result<Vec<u8>, BlockError> {
        if self.missing() > 0 {
            return Err(BlockError::WrongSize);
        }
        if self.sums.crc() != self.crc {
            return Err(BlockError::WrongCrc);
        }
        Ok(self.sums.finish())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use eggs_proto::Time;
    use proptest::prelude::*;

    fn identity() -> Identity {
        Identity {
            cluster: ClusterId([1; 16]),
            service: BlockServiceId(7),
            key: [9; 32],
            formatted_at: Time(1),
            storage_class: 3,
            failure_domain: "a".into(),
        }
    }

    fn start(size: u32) -> pb::WriteStart {
        let certificate = mac::write_certificate(&[9; 32], BlockServiceId(7), BlockId(5), size, 77);
        pb::WriteStart {
            header: None,
            block_service: 7,
            block: 5,
            size,
            crc: 77,
            certificate: certificate.to_vec().into(),
        }
    }

    #[test]
    fn a_write_needs_its_own_certificate() {
        let admitted = WriteAdmission::decide(&identity(), &start(10)).unwrap();
        assert_eq!((admitted.block, admitted.size, admitted.crc), (BlockId(5), 10, 77));
        assert_eq!(admitted.proof, mac::write_proof(&[9; 32], BlockServiceId(7), BlockId(5), 10, 77));

        let refused = |change: fn(&mut pb::WriteStart)| {
            let mut start = start(10);
            change(&mut start);
            WriteAdmission::decide(&identity(), &start).unwrap_err()
        };
        assert_eq!(refused(|s| s.size = 11), BlockError::BadCertificate);
        assert_eq!(refused(|s| s.crc = 78), BlockError::BadCertificate);
        assert_eq!(refused(|s| s.block = 6), BlockError::BadCertificate);
        assert_eq!(refused(|s| s.certificate = vec![].into()), BlockError::BadCertificate);
        assert_eq!(refused(|s| s.certificate = vec![0; 1000].into()), BlockError::BadCertificate);
        assert_eq!(refused(|s| s.block_service = 8), BlockError::UnknownBlockService);
    }

    #[test]
    fn certificate_for_a_reserved_block_accepts_any_contents_up_to_a_size_limit() {
        let key = [9; 32];
        let service = BlockServiceId(7);
        let certificate = mac::reserved_certificate(&key, service, BlockId(5)).to_vec();
        let decide = |block, size| {
            let start = pb::WriteStart { block, certificate: certificate.clone().into(), ..start(size) };
            WriteAdmission::decide(&identity(), &start).map(|admitted| admitted.proof)
        };
        for size in [1, RESERVED_BLOCK_BYTES_MAX] {
            assert_eq!(decide(5, size), Ok(mac::write_proof(&key, service, BlockId(5), size, 77)));
        }
        assert_eq!(decide(5, RESERVED_BLOCK_BYTES_MAX + 1), Err(BlockError::BadCertificate));
        assert_eq!(decide(6, 1), Err(BlockError::BadCertificate));
    }

    #[test]
    fn sizes_have_limits_even_when_certified() {
        for size in [0, BLOCK_BYTES_MAX + 1, u32::MAX] {
            assert_eq!(WriteAdmission::decide(&identity(), &start(size)), Err(BlockError::WrongSize));
        }
        assert!(WriteAdmission::decide(&identity(), &start(BLOCK_BYTES_MAX)).is_ok());
    }

    #[test]
    fn a_write_certificate_does_not_erase() {
        let mut request = pb::EraseBlock { block_service: 7, block: 5, certificate: start(10).certificate };
        assert_eq!(admit_erase(&identity(), &request), Err(BlockError::BadCertificate));
        let certificate = mac::erase_certificate(&[9; 32], BlockServiceId(7), BlockId(5));
        request.certificate = certificate.to_vec().into();
        let proof = mac::erase_proof(&[9; 32], BlockServiceId(7), BlockId(5));
        assert_eq!(admit_erase(&identity(), &request), Ok(proof));
        request.block = 6;
        assert_eq!(admit_erase(&identity(), &request), Err(BlockError::BadCertificate));
    }

    #[test]
    fn headers_with_wrong_cluster_or_version_are_rejected() {
        let cluster = ClusterId([1; 16]);
        let good = pb::RequestHeader {
            version: PROTOCOL_VERSION,
            cluster_id: vec![1; 16].into(),
            ..Default::default()
        };
        assert_eq!(check_header(Some(&good), cluster), Ok(()));
        assert_eq!(check_header(None, cluster), Err(BlockError::Malformed));
        assert_eq!(check_header(Some(&good), ClusterId([2; 16])), Err(BlockError::WrongCluster));
        let nobody = pb::RequestHeader { cluster_id: vec![].into(), ..good.clone() };
        assert_eq!(check_header(Some(&nobody), cluster), Err(BlockError::WrongCluster));
        let newer = pb::RequestHeader { version: PROTOCOL_VERSION + 1, ..good };
        assert_eq!(check_header(Some(&newer), cluster), Err(BlockError::UnsupportedVersion));
    }

    #[test]
    fn blocks_cannot_use_the_reserved_free_space() {
        let space = |free_bytes| Space { capacity_bytes: 64 << 20, free_bytes };
        assert_eq!(reserve(1 << 20), 1 << 20);
        assert_eq!(reserve(64 << 20), 16 << 20);
        assert_eq!(reserve(1 << 30), 192 << 20);
        let shared = Space { capacity_bytes: 1 << 30, free_bytes: 129 << 20 };
        assert_eq!([1, 2].map(|mib| shared.admit_backup(mib << 20)), [Ok(()), Err(BlockError::NoSpace)]);
        assert_eq!(reserve(64 << 30), 1 << 30);
        assert_eq!(reserve(u64::MAX), 4 << 30);
        let enough = (16 << 20) + record_bytes_max(100);
        assert_eq!(space(enough).admit(100, 0), Ok(()));
        assert_eq!(space(enough - 1).admit(100, 0), Err(BlockError::NoSpace));
        assert_eq!(space(enough).admit(100, 1), Err(BlockError::NoSpace));
        assert_eq!(space(0).available_bytes(), 0);
        assert_eq!(space(9 << 20).admit_backup(1 << 20), Ok(()));
        assert_eq!(space(9 << 20).admit_backup((1 << 20) + 1), Err(BlockError::NoSpace));
        assert_eq!(space(u64::MAX).admit(100, u64::MAX), Err(BlockError::NoSpace));
    }

    #[test]
    fn empty_oversized_or_excess_data_chunks_are_rejected() {
        let mut receiving = Receiving::new(3, crc32fast::hash(b"abc"));
        assert_eq!(receiving.push(b""), Err(BlockError::Malformed));
        assert_eq!(receiving.push(&vec![0; DATA_MESSAGE_BYTES + 1]), Err(BlockError::Malformed));
        assert_eq!(receiving.push(b"abcd"), Err(BlockError::WrongSize));
        assert_eq!(receiving.push(b"ab"), Ok(()));
        assert_eq!(receiving.clone().finish(), Err(BlockError::WrongSize));
        assert_eq!(receiving.clone().push(b"cc"), Err(BlockError::WrongSize));
        assert_eq!(receiving.push(b"c"), Ok(()));
        assert_eq!(receiving.finish(), Ok(()));
    }

    proptest! {
        #[test]
        fn any_chunking_is_accepted_and_flipped_bit_is_rejected(
            bytes in proptest::collection::vec(any::<u8>(), 1..5000),
            cut in 1usize..999,
            bit in any::<proptest::sample::Index>(),
        ) {
            let size = bytes.len() as u32;
            let crc = crc32fast::hash(&bytes);
            let receive = |bytes: &[u8]| {
                let mut receiving = Receiving::new(size, crc);
                for piece in bytes.chunks(cut) {
                    receiving.push(piece)?;
                }
                receiving.finish()
            };
            prop_assert_eq!(receive(&bytes), Ok(()));
            let mut flipped = bytes.clone();
            let bit = bit.index(bytes.len() * 8);
            flipped[bit / 8] ^= 1 << (bit % 8);
            prop_assert_eq!(receive(&flipped), Err(BlockError::WrongCrc));
            prop_assert_eq!(receive(&bytes[1..]), Err(BlockError::WrongSize));
        }

        #[test]
        fn ranges_do_not_overflow(size in any::<u32>(), offset in any::<u32>(), length in any::<u32>()) {
            let inside = u64::from(offset) + u64::from(length) <= u64::from(size);
            prop_assert_eq!(check_range(size, offset, length).is_ok(), inside);
        }
    }
}
