//! How the bytes of a block or a backup are stored in their object: plain or encrypted (BL-14).
//!
//! An encrypted object is a sequence of chunks. Each holds [`CHUNK_BYTES`] of contents, except that the last
//! may be shorter. Reading a range therefore takes one request, and neither side buffers more than a chunk.
//! Empty contents have one chunk.
//!
//! ```text
//! nonce (12, random)   contents, by AES-256-GCM   tag (16)
//! associated data:     u64 number of the chunk, little-endian   u8 1 if it is the last one
//! ```
//!
//! Each object has its own key, derived from the bucket's key, its block service and the object's path. No
//! chunk is valid in another object or at another position, and truncation of an object is detected.
//!
//! The id of an encrypted prefix marks it as encrypted. The registry stores that id, so write access to the
//! bucket is not enough to downgrade it to plaintext.

use std::fmt;
use std::ops::Range;

use bytes::Bytes;
use eggs_blockd_core::DiskOwner;
use eggs_blockd_core::bucket_identity::BucketIdentity;
use eggs_cloud::ErrorKind;
use eggs_proto::{BlockServiceId, ClusterId, mac};
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};

use super::identity::Unusable;
use super::key::BucketKey;

const CHUNK_BYTES: u64 = 64 << 10;
const OVERHEAD_BYTES: u64 = NONCE_LEN as u64 + 16;
const STORED_CHUNK_BYTES: u64 = CHUNK_BYTES + OVERHEAD_BYTES;

const ROOT_CONTEXT: &str = "EggsFS 2026-12-31 objects of a bucket";
const FINGERPRINT_CONTEXT: &str = "EggsFS 2026-12-31 fingerprint of a bucket";
/// Domain separation tags: the first byte of the input that is hashed under the root key.
const FOR_KEY: u8 = 0;
const FOR_CRC: u8 = 1;
/// The lower 32 bits of the block service id of every encrypted bucket prefix.
const ENCRYPTED_ID: u64 = 0xec0d_edec;
const LOWER_HALF: u64 = 0xffff_ffff;

/// The encoding, plain or encrypted, of all objects below one bucket prefix.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Coding {
    /// The root key, or `None` if the objects are not encrypted.
    root: Option<[u8; 32]>,
}

/// Omits the key from the output.
impl fmt::Debug for Coding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.is_encrypted() { "Encrypted" } else { "Plain" })
    }
}

fn derive(context: &str, key: &BucketKey, service: BlockServiceId) -> [u8; 32] {
    blake3::derive_key(context, &[&key.0[..], &service.0.to_le_bytes()].concat())
}

/// Returns the block service identity for an unused bucket prefix. The prefix is encrypted if there is a key.
/// Every host computes the same identity.
pub(super) fn new_identity(cluster: ClusterId, address: &str, key: Option<&BucketKey>) -> BucketIdentity {
    let plain = mac::bucket_id(cluster, address);
    let service = key.map_or(plain, |_| BlockServiceId((plain.0 & !LOWER_HALF) | ENCRYPTED_ID));
    let fingerprint = key.map(|key| fingerprint(key, service));
    BucketIdentity { formatted_by: cluster, service, owner: DiskOwner::first(cluster), fingerprint }
}

/// Returns the key fingerprint that the identity stores in order to detect a wrong key.
fn fingerprint(key: &BucketKey, service: BlockServiceId) -> u128 {
    let hash = derive(FINGERPRINT_CONTEXT, key, service);
    u128::from_be_bytes(std::array::from_fn(|index| hash[index]))
}

fn chunk_count(size: u64) -> u64 {
    size.div_ceil(CHUNK_BYTES).max(1)
}

impl Coding {
    /// Returns the object encoding for the bucket prefix with this identity. An unencrypted prefix stays
    /// unencrypted even if a key is set.
    pub fn of(identity: &BucketIdentity, key: Option<&BucketKey>) -> Result<Coding, Unusable> {
        let expected = match identity.fingerprint {
            Some(expected) => expected,
            None if identity.service.0 & LOWER_HALF == ENCRYPTED_ID => return Err(Unusable::MadePlain),
            None => return Ok(Coding { root: None }),
        };
        let key = key.ok_or(Unusable::KeyMissing)?;
        if fingerprint(key, identity.service) != expected {
            return Err(Unusable::WrongKey);
        }
        Ok(Coding { root: Some(derive(ROOT_CONTEXT, key, identity.service)) })
    }

    pub fn is_encrypted(&self) -> bool {
        self.root.is_some()
    }

    /// The size of the object for contents of `size` bytes.
    pub fn stored_size(&self, size: u64) -> u64 {
        if self.is_encrypted() { size + chunk_count(size) * OVERHEAD_BYTES } else { size }
    }

    /// Returns the contents size for an object of `stored` bytes, or `None` if no valid object has that size.
    pub fn contents_size(&self, stored: u64) -> Option<u64> {
        if !self.is_encrypted() {
            return Some(stored);
        }
        let size = stored.checked_sub(stored.div_ceil(STORED_CHUNK_BYTES) * OVERHEAD_BYTES)?;
        let overhead = chunk_count(size) * OVERHEAD_BYTES;
        (stored - size == overhead).then_some(size)
    }

    /// Returns the byte range of an object that is needed to read a range of its contents. The range may
    /// extend past the end of the object.
    pub fn stored_range(&self, range: &Range<u64>) -> Range<u64> {
        if !self.is_encrypted() {
            return range.clone();
        }
        range.start / CHUNK_BYTES * STORED_CHUNK_BYTES..chunk_count(range.end) * STORED_CHUNK_BYTES
    }

    /// Returns a block's CRC as stored in the object's metadata. For encrypted objects this is a keyed hash,
    /// because a plain CRC could confirm a guess of the contents.
    pub fn metadata_crc(&self, path: &str, crc: u32) -> String {
        let Some(root) = &self.root else { return format!("{crc:08x}") };
        let hash = blake3::keyed_hash(root, &[&[FOR_CRC][..], &crc.to_le_bytes(), path.as_bytes()].concat());
        hash.to_hex()[..16].to_owned()
    }

    /// Returns an encoder for contents of `size` bytes.
    pub fn encoder(&self, path: &str, size: u64) -> Encoder {
        Encoder(self.chunks(path, size, &(0..size)))
    }

    /// Returns a decoder for the [`Coding::stored_range`] of an object of `stored` bytes, or `None` if the
    /// object's contents cannot contain the range.
    pub fn decoder(&self, path: &str, stored: u64, range: Range<u64>) -> Option<Decoder> {
        let size = self.contents_size(stored).filter(|&size| range.end <= size)?;
        Some(Decoder { chunks: self.chunks(path, size, &range), range })
    }

    /// Decodes a whole object. Returns `None` if it is corrupt.
    pub fn decode(&self, path: &str, pieces: Vec<Bytes>) -> Option<Bytes> {
        let stored = pieces.iter().map(|piece| piece.len() as u64).sum();
        let size = self.contents_size(stored)?;
        let mut decoder = self.decoder(path, stored, 0..size)?;
        let mut contents = Vec::with_capacity(size as usize);
        for piece in pieces {
            decoder.push(piece)?.iter().for_each(|bytes| contents.extend_from_slice(bytes));
        }
        Some(contents.into())
    }

    fn chunks(&self, path: &str, size: u64, range: &Range<u64>) -> Option<ChunkCipher> {
        let key = blake3::keyed_hash(self.root.as_ref()?, &[&[FOR_KEY], path.as_bytes()].concat());
        let key = UnboundKey::new(&AES_256_GCM, key.as_bytes()).expect("a hash has the length of a key");
        let numbers = range.start / CHUNK_BYTES..chunk_count(range.end);
        Some(ChunkCipher { key: Box::new(LessSafeKey::new(key)), size, numbers, filling: Vec::new() })
    }
}

/// Cuts a stream of bytes into the chunks of one object.
struct ChunkCipher {
    key: Box<LessSafeKey>,
    /// The size of the object's contents.
    size: u64,
    /// The numbers of the chunks that have yet to be processed.
    numbers: Range<u64>,
    filling: Vec<u8>,
}

impl ChunkCipher {
    /// Moves bytes from `piece` into the next chunk. Returns the chunk's number and bytes once it holds all
    /// its contents plus `overhead` bytes.
    fn fill(&mut self, piece: &mut Bytes, overhead: u64) -> Option<(u64, Vec<u8>)> {
        let number = self.numbers.clone().next()?;
        let contents = CHUNK_BYTES.min(self.size - number * CHUNK_BYTES);
        let missing = (contents + overhead) as usize - self.filling.len();
        self.filling.reserve_exact(missing);
        self.filling.extend_from_slice(&piece.split_to(piece.len().min(missing)));
        if self.filling.len() < (contents + overhead) as usize {
            return None;
        }
        self.numbers.start += 1;
        Some((number, std::mem::take(&mut self.filling)))
    }

    fn position(&self, number: u64) -> Aad<[u8; 9]> {
        let mut bytes = [0; 9];
        bytes[..8].copy_from_slice(&number.to_le_bytes());
        bytes[8] = u8::from(number + 1 == chunk_count(self.size));
        Aad::from(bytes)
    }

    /// Encrypts a chunk. Returns `None` if the system cannot supply random bytes.
    fn seal(&self, number: u64, contents: &[u8]) -> Option<Bytes> {
        let mut nonce = [0; NONCE_LEN];
        getrandom::fill(&mut nonce).ok()?;
        let mut chunk = Vec::with_capacity(contents.len() + OVERHEAD_BYTES as usize);
        chunk.extend_from_slice(&nonce);
        chunk.extend_from_slice(contents);
        let nonce = Nonce::assume_unique_for_key(nonce);
        let tag = self.key.seal_in_place_separate_tag(nonce, self.position(number), &mut chunk[NONCE_LEN..]);
        chunk.extend_from_slice(tag.ok()?.as_ref());
        Some(chunk.into())
    }

    /// Decrypts a chunk. Returns `None` if the chunk was modified, or comes from another object or position.
    fn open(&self, number: u64, mut chunk: Vec<u8>) -> Option<Bytes> {
        let (nonce, sealed) = chunk.split_first_chunk_mut()?;
        let nonce = Nonce::assume_unique_for_key(*nonce);
        let length = self.key.open_in_place(nonce, self.position(number), sealed).ok()?.len();
        Some(Bytes::from(chunk).slice(NONCE_LEN..NONCE_LEN + length))
    }
}

/// A streaming encoder from contents to the bytes of an object.
pub(crate) struct Encoder(Option<ChunkCipher>);

impl Encoder {
    /// Encodes the next piece of the contents, and returns the object bytes that are ready. The last piece
    /// completes the object.
    pub fn push(&mut self, mut piece: Bytes) -> eggs_cloud::Result<Vec<Bytes>> {
        let Some(chunks) = &mut self.0 else { return Ok(vec![piece]) };
        let failed = || eggs_cloud::Error::new(ErrorKind::Refused, "cannot get random bytes for encryption");
        let mut sealed = Vec::new();
        while let Some((number, contents)) = chunks.fill(&mut piece, 0) {
            sealed.push(chunks.seal(number, &contents).ok_or_else(failed)?);
        }
        Ok(sealed)
    }
}

/// A streaming decoder from the bytes of an object to a range of its contents.
pub(crate) struct Decoder {
    chunks: Option<ChunkCipher>,
    range: Range<u64>,
}

impl Decoder {
    /// Returns the next bytes of the range, or `None` if the object is corrupt.
    pub fn push(&mut self, mut piece: Bytes) -> Option<Vec<Bytes>> {
        let Some(chunks) = &mut self.chunks else { return Some(vec![piece]) };
        let mut opened = Vec::new();
        while let Some((number, chunk)) = chunks.fill(&mut piece, OVERHEAD_BYTES) {
            let contents = chunks.open(number, chunk)?;
            let inside = |at: u64| contents.len().min(at.saturating_sub(number * CHUNK_BYTES) as usize);
            opened.push(contents.slice(inside(self.range.start)..inside(self.range.end)));
        }
        Some(opened)
    }
}

#[cfg(test)]
mod tests {
    use data_encoding::HEXLOWER;

    use super::super::key::tests::GOOD;
    use super::*;

    const PATH: &str = "blocks/0000000000000001";
    const CHUNK: usize = CHUNK_BYTES as usize;
    const STORED: usize = STORED_CHUNK_BYTES as usize;

    fn key() -> BucketKey {
        BucketKey::parse(GOOD.as_bytes()).unwrap()
    }

    fn identity(service: u64) -> BucketIdentity {
        let formatted_by = ClusterId([1; 16]);
        let service = BlockServiceId(service);
        let fingerprint = Some(fingerprint(&key(), service));
        BucketIdentity { formatted_by, service, owner: DiskOwner::first(formatted_by), fingerprint }
    }

    fn coding(service: u64) -> Coding {
        Coding::of(&identity(service), Some(&key())).unwrap()
    }

    fn contents(size: usize) -> Vec<u8> {
        let mut bytes = vec![0; size];
        blake3::Hasher::new().finalize_xof().fill(&mut bytes);
        bytes
    }

    fn encode(coding: &Coding, contents: &[u8], piece_bytes: usize) -> Vec<u8> {
        let mut encoder = coding.encoder(PATH, contents.len() as u64);
        let pieces = contents.chunks(piece_bytes).map(Bytes::copy_from_slice).chain([Bytes::new()]);
        pieces.flat_map(|piece| encoder.push(piece).unwrap()).collect::<Vec<_>>().concat()
    }

    /// Reads a range as if from a server, which truncates the range at the end of the object.
    fn read(coding: &Coding, object: &[u8], range: Range<u64>) -> Option<Vec<u8>> {
        let stored = coding.stored_range(&range);
        let mut decoder = coding.decoder(PATH, object.len() as u64, range)?;
        let mut bytes = Vec::new();
        for piece in object[stored.start as usize..object.len().min(stored.end as usize)].chunks(10_000) {
            bytes.extend(decoder.push(Bytes::copy_from_slice(piece))?.concat());
        }
        Some(bytes)
    }

    /// These bytes were computed with the Python packages blake3 and cryptography.
    #[test]
    fn golden_object() {
        let object = b"000102030405060708090a0bcbd9d9e10329c7169f0d10fa72134a649acf6bdea15e984d";
        let object = HEXLOWER.decode(object).unwrap();
        assert_eq!(coding(0xabc).decode(PATH, vec![object.into()]).unwrap(), b"contents"[..]);
        assert_eq!(coding(0xabc).metadata_crc(PATH, 0x1234_5678), "18419b6802ca0f5c");
        assert_eq!(identity(0xabc).fingerprint, Some(0xc425_50aa_3aba_1250_f044_0a85_116d_57cc));
        assert_eq!(coding(0xabc).stored_size(128 << 20), (128 << 20) + 2048 * 28);
    }

    #[test]
    fn every_range_between_boundaries_reads_back() {
        let edges = [0, 1, 2, CHUNK - 1, CHUNK, CHUNK + 1, 2 * CHUNK - 1, 2 * CHUNK, 2 * CHUNK + 1];
        for coding in [coding(1), Coding { root: None }] {
            for size in edges {
                let contents = contents(size);
                let object = encode(&coding, &contents, [999, CHUNK, 3 * CHUNK][size % 3]);
                assert_eq!(object.len() as u64, coding.stored_size(size as u64));
                assert_eq!(coding.decode(PATH, vec![object.clone().into()]).unwrap(), contents);
                for (start, end) in edges.iter().flat_map(|&start| edges.map(|end| (start, end))) {
                    if start < end {
                        let read = read(&coding, &object, start as u64..end as u64);
                        assert!(read.as_deref() == contents.get(start..end), "{start}..{end} of {size}");
                    }
                }
            }
        }
    }

    #[test]
    fn contents_size_accepts_only_valid_object_sizes() {
        let coding = coding(1);
        let sizes = (0..=2 * STORED_CHUNK_BYTES + 29).filter_map(|stored| coding.contents_size(stored));
        assert!(sizes.eq(0..=2 * CHUNK_BYTES + 1));
        assert!(coding.contents_size(u64::MAX).is_some());
    }

    #[test]
    fn modified_truncated_or_swapped_object_is_detected_as_corrupt() {
        let contents = contents(2 * CHUNK + 5);
        let object = encode(&coding(1), &contents, CHUNK);
        assert!(object != encode(&coding(1), &contents, CHUNK), "nonces are random");
        let decode = |bytes: &[u8]| coding(1).decode(PATH, vec![Bytes::copy_from_slice(bytes)]);
        assert!(decode(&object).is_some());
        for at in [0, NONCE_LEN, STORED - 1, STORED, object.len() - 1] {
            let mut changed = object.clone();
            changed[at] ^= 1;
            assert_eq!(decode(&changed), None, "byte {at}");
        }
        for length in [0, 28, STORED, STORED + 1, 2 * STORED, object.len() - 1] {
            assert_eq!(decode(&object[..length]), None, "{length} bytes");
        }
        let reordered = [&object[STORED..2 * STORED], &object[..STORED], &object[2 * STORED..]].concat();
        assert_eq!(decode(&reordered), None);
        assert_eq!(coding(1).decode("blocks/0000000000000002", vec![object.clone().into()]), None);
        assert_eq!(coding(2).decode(PATH, vec![object.into()]), None, "another prefix with the same key");
    }

    #[test]
    fn only_an_encrypted_prefix_needs_its_key() {
        let other = BucketKey([7; 32]);
        assert_eq!(Coding::of(&identity(1), None), Err(Unusable::KeyMissing));
        assert_eq!(Coding::of(&identity(1), Some(&other)), Err(Unusable::WrongKey));
        let plain = BucketIdentity { fingerprint: None, ..identity(1) };
        assert!(!Coding::of(&plain, Some(&other)).unwrap().is_encrypted());
    }

    #[test]
    fn replaced_identity_cannot_downgrade_an_encrypted_prefix() {
        let key = key();
        let new = |key: Option<&BucketKey>| new_identity(ClusterId([1; 16]), "s3://b/p", key);
        assert!(Coding::of(&new(Some(&key)), Some(&key)).unwrap().is_encrypted());
        let replaced = BucketIdentity { fingerprint: None, ..new(Some(&key)) };
        for key in [Some(&key), None] {
            assert_eq!(Coding::of(&replaced, key), Err(Unusable::MadePlain));
        }
        assert_eq!(new(None).service, mac::bucket_id(ClusterId([1; 16]), "s3://b/p"), "as 0.3.0 makes it");
    }
}
