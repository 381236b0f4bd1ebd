//! The layout of a journal's file: a frame with a [`pb::JournalOwner`], and then a frame for each
//! [`pb::JournalRecord`].
//!
//! A frame consists of the message's length (u32, little-endian), a CRC (the same), and the message. The CRC
//! covers the lengths and messages of this frame and of all earlier frames. A frame is therefore only valid in
//! its original place, even if a power cut has left blocks of an older file in this one.

use std::io::{self, Read};

use bytes::Bytes;
use eggs_proto::limits::MESSAGE_BYTES_MAX;
use eggs_proto::{Message, pb};

use super::state::JournalState;

/// The value of [`pb::JournalOwner::version`] for this layout.
pub const JOURNAL_VERSION: u32 = 1;
const HEADER_BYTES: usize = 8;

pub(super) fn stored_bytes(record: &pb::JournalRecord) -> usize {
    HEADER_BYTES + record.encoded_len()
}

/// Encodes the frames of one file, in order.
#[derive(Debug, Default)]
pub struct JournalEncoder {
    crc: u32,
}

impl JournalEncoder {
    /// Appends the frame of `message` to `out`.
    pub fn encode(&mut self, message: &impl Message, out: &mut Vec<u8>) {
        let bytes = message.encode_to_vec();
        self.crc = next_crc(self.crc, &bytes);
        out.extend_from_slice(&(bytes.len() as u32).to_le_bytes());
        out.extend_from_slice(&self.crc.to_le_bytes());
        out.extend_from_slice(&bytes);
    }
}

fn next_crc(crc: u32, message: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new_with_initial(crc);
    hasher.update(&(message.len() as u32).to_le_bytes());
    hasher.update(message);
    hasher.finalize()
}

struct FrameReader<R> {
    file: R,
    crc: u32,
    offset: u64,
}

impl<R: Read> FrameReader<R> {
    /// Returns the next message, or `None` at the end of the file.
    fn next<M: Message>(&mut self) -> io::Result<Option<M>> {
        let header = self.read(HEADER_BYTES)?;
        if header.is_empty() {
            return Ok(None);
        }
        let (&[length, crc], _) = header.as_chunks::<4>() else { return Err(incomplete()) };
        let length = u32::from_le_bytes(length) as usize;
        if length > MESSAGE_BYTES_MAX {
            return Err(io::Error::other("a record is too long"));
        }
        let message = self.read(length)?;
        if message.len() < length {
            return Err(incomplete());
        }
        self.crc = next_crc(self.crc, &message);
        if self.crc != u32::from_le_bytes(crc) {
            return Err(io::Error::other("a record has a wrong checksum"));
        }
        self.offset += (HEADER_BYTES + length) as u64;
        M::decode(Bytes::from(message)).map(Some).map_err(|_| invalid())
    }

    /// Reads `length` bytes, or fewer at the end of the file.
    fn read(&mut self, length: usize) -> io::Result<Vec<u8>> {
        let mut bytes = Vec::with_capacity(length);
        self.file.by_ref().take(length as u64).read_to_end(&mut bytes)?;
        Ok(bytes)
    }
}

fn incomplete() -> io::Error {
    io::Error::other("the last record is incomplete")
}

fn invalid() -> io::Error {
    io::Error::other("a record is invalid")
}

/// The intact beginning of a journal's file.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct JournalContents {
    /// The journal's owner, or `None` if even the first frame is unreadable.
    pub owner: Option<pb::JournalOwner>,
    /// A description of the damage at which reading stopped, if there is any.
    pub damage: Option<String>,
    pub(super) state: JournalState,
}

impl JournalContents {
    /// Reads a file up to its end or its first damage. Only the unfinished changes are kept in memory.
    pub fn read(file: impl Read) -> JournalContents {
        let mut contents = JournalContents::default();
        let mut frames = FrameReader { file, crc: 0, offset: 0 };
        if let Err(error) = contents.read_frames(&mut frames) {
            contents.damage = Some(format!("after {} bytes, {error}", frames.offset));
        }
        contents.state.drop_empty_queues();
        contents
    }

    fn read_frames(&mut self, frames: &mut FrameReader<impl Read>) -> io::Result<()> {
        self.owner = Some(frames.next()?.ok_or_else(incomplete)?);
        while let Some(record) = frames.next()? {
            if !self.state.apply(record) {
                return Err(invalid());
            }
        }
        Ok(())
    }

    /// Returns the number of changes that may not have reached the cluster.
    pub fn unfinished(&self) -> usize {
        self.state.queues.values().map(|queue| queue.changes.len()).sum()
    }
}
