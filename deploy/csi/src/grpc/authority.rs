//! Replaces the authority of requests before h2 reads them.
//!
//! Some clients of the kubelet send the path of the socket as `:authority`, and h2 resets such a request as
//! malformed (kubernetes#112597). The authority means nothing on a Unix socket, so every one is replaced by a
//! single letter.
//!
//! This needs no decoder of HPACK (RFC 7541): clients name the field by its index in the static table. The
//! new value is never longer than the old one, so the server's dynamic table keeps at least the entries that
//! the client's keeps, at the same indices.

use std::io;

use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};

const PREFACE_BYTES: usize = 24;
/// Size of an HTTP/2 frame header: length (3 bytes), type, flags and stream (4 bytes).
const FRAME_HEAD_BYTES: usize = 9;
/// The default maximum frame size of HTTP/2, which the server does not raise.
const FRAME_BYTES_MAX: usize = 16 << 10;
const HEADERS: u8 = 1;
const PADDED: u8 = 0x08;
const PRIORITY: u8 = 0x20;
const PRIORITY_BYTES: usize = 5;
/// The index of `:authority` in the static table.
const AUTHORITY: usize = 1;
/// A one-letter HPACK string, without Huffman coding.
const REPLACEMENT: [u8; 2] = [1, b'x'];

/// Copies what a client sends, frame by frame, until either side fails or ends.
pub(super) async fn copy(
    mut from: impl AsyncRead + Unpin,
    to: &mut (impl AsyncWrite + Unpin),
) -> io::Result<()> {
    let mut preface = [0; PREFACE_BYTES];
    from.read_exact(&mut preface).await?;
    to.write_all(&preface).await?;
    loop {
        let mut head = [0; FRAME_HEAD_BYTES];
        from.read_exact(&mut head).await?;
        let length = u32::from_be_bytes([0, head[0], head[1], head[2]]) as usize;
        if length > FRAME_BYTES_MAX {
            return Err(io::ErrorKind::InvalidData.into());
        }
        let mut payload = vec![0; length];
        from.read_exact(&mut payload).await?;
        if head[3] == HEADERS {
            replace_authority(&mut payload, head[4]);
            head[..3].copy_from_slice(&(payload.len() as u32).to_be_bytes()[1..]);
        }
        to.write_all(&head).await?;
        to.write_all(&payload).await?;
    }
}

/// Replaces the authority in the payload of a HEADERS frame. A payload that cannot be parsed is left
/// unchanged for h2 to handle.
fn replace_authority(payload: &mut Vec<u8>, flags: u8) {
    let is_padded = flags & PADDED != 0;
    let padding = if is_padded { payload.first().copied().unwrap_or(0) } else { 0 };
    let start = usize::from(is_padded) + if flags & PRIORITY != 0 { PRIORITY_BYTES } else { 0 };
    let end = payload.len().saturating_sub(padding.into());
    let fields = HpackCursor { bytes: &payload[..end], at: start };
    if let Some(value) = fields.authority().filter(|value| value.len() >= REPLACEMENT.len()) {
        payload.splice(value, REPLACEMENT);
    }
}

/// A cursor in an HPACK header block.
struct HpackCursor<'a> {
    bytes: &'a [u8],
    at: usize,
}

impl HpackCursor<'_> {
    /// Returns the byte range of the authority's value, including its length prefix.
    fn authority(mut self) -> Option<std::ops::Range<usize>> {
        loop {
            let name = match *self.bytes.get(self.at)? {
                // An indexed field: both name and value come from a table.
                0x80.. => {
                    self.integer(7)?;
                    continue;
                }
                // A field that is added to the dynamic table.
                0x40.. => self.integer(6)?,
                // A dynamic table size update.
                0x20.. => {
                    self.integer(5)?;
                    continue;
                }
                _ => self.integer(4)?,
            };
            if name == 0 {
                self.skip_string()?;
            }
            let start = self.at;
            self.skip_string()?;
            if name == AUTHORITY {
                return Some(start..self.at);
            }
        }
    }

    fn byte(&mut self) -> Option<u8> {
        let byte = *self.bytes.get(self.at)?;
        self.at += 1;
        Some(byte)
    }

    /// Reads an integer whose prefix is the lowest `bits` bits of the next byte.
    fn integer(&mut self, bits: u32) -> Option<usize> {
        let full = (1 << bits) - 1;
        let mut value = usize::from(self.byte()?) & full;
        if value < full {
            return Some(value);
        }
        // Three continuation bytes are enough for any length that fits in a frame.
        for shift in [0, 7, 14] {
            let byte = self.byte()?;
            value += usize::from(byte & 0x7f) << shift;
            if byte < 0x80 {
                return Some(value);
            }
        }
        None
    }

    fn skip_string(&mut self) -> Option<()> {
        let length = self.integer(7)?;
        self.at += length;
        (self.at <= self.bytes.len()).then_some(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with_replaced_authority(payload: &[u8], flags: u8) -> Vec<u8> {
        let mut payload = payload.to_vec();
        replace_authority(&mut payload, flags);
        payload
    }

    #[test]
    fn only_the_authority_is_replaced() {
        // A table size update, POST, http, a path, and a field with a new name.
        let before = b"\x3f\xe1\x1f\x83\x86\x44\x02/a\x40\x01\x41\x01\x41";
        let after = b"\x5f\x03a/b";
        let long = [&[0x7f, 73][..], &[b'/'; 200]].concat();
        for first in [0x41, 0x01, 0x11] {
            for value in [&b"\x09/csi.sock"[..], b"\x82\xff\xff", &long] {
                let block = |value: &[u8]| [&before[..], &[first], value, after].concat();
                assert_eq!(with_replaced_authority(&block(value), 0), block(&REPLACEMENT));
            }
        }
    }

    #[test]
    fn padding_and_priority_are_preserved() {
        let frame = |value: &[u8]| [&b"\x02\x41\x01\x41\x01\x41\x41"[..], value, b"\0\0"].concat();
        assert_eq!(with_replaced_authority(&frame(b"\x02/s"), PADDED | PRIORITY), frame(&REPLACEMENT));
    }

    #[test]
    fn truncated_or_empty_authority_is_left_unchanged() {
        let block = b"\x83\x44\x02/a\x41\x09/csi.sock";
        for flags in [0, PADDED, PADDED | PRIORITY] {
            for length in 0..block.len() {
                assert_eq!(with_replaced_authority(&block[..length], flags), &block[..length]);
            }
        }
        for block in [&b"\x41\x00"[..], b"\x41\xff\xff\xff\xff\xff\xff"] {
            assert_eq!(with_replaced_authority(block, 0), block);
        }
    }
}
