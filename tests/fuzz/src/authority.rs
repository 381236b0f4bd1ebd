//! The filter that replaces `:authority` in what a client sends to the CSI driver.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, ReadBuf};

use crate::{Target, csi_authority, expect_ready};

/// The input is one byte that sets the read size, followed by HTTP/2 frames. It is also interpreted as a
/// description of the fields of one valid request.
pub const AUTHORITY: Target = Target { name: "csi-authority", check, seeds };

const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
const HEADERS: u8 = 1;
const PADDED: u8 = 0x08;
const PRIORITY: u8 = 0x20;
const REPLACEMENT: &[u8] = b"\x01x";
/// Limits the fields so that the valid request fits in one frame.
const FIELDS_MAX: usize = 16;

#[derive(Debug, PartialEq)]
struct Frame<'a> {
    /// Type, flags and stream.
    head: &'a [u8],
    payload: &'a [u8],
}

fn check(input: &[u8]) -> bool {
    let Some((&piece_bytes, sent)) = input.split_first() else { return false };
    check_request(piece_bytes, sent);
    let passed = filter(sent, usize::MAX);
    assert_eq!(filter(sent, 1 + usize::from(piece_bytes)), passed);
    assert_eq!(filter(&passed, usize::MAX), passed);
    let before = frames(sent);
    let after = frames(&passed);
    assert_eq!(before.len(), after.len());
    for (before, after) in before.iter().zip(&after) {
        assert_eq!(before.head, after.head);
        let is_rewritten = before.head[0] == HEADERS && has_one_replacement(before.payload, after.payload);
        assert!(before == after || is_rewritten, "{before:?} has become {after:?}");
    }
    passed.len() < sent.len() && !after.is_empty()
}

fn has_one_replacement(before: &[u8], after: &[u8]) -> bool {
    let is_at = |at: usize| {
        let (start, rest) = after.split_at(at);
        rest.strip_prefix(REPLACEMENT).is_some_and(|end| before.starts_with(start) && before.ends_with(end))
    };
    after.len() <= before.len() && (0..after.len()).any(is_at)
}

/// Encodes one RFC 7541 header field for every three input bytes, and checks that only the first authority is
/// replaced, unless it is empty.
fn check_request(flags: u8, description: &[u8]) {
    let mut sent = Vec::new();
    let mut expected = Vec::new();
    let mut has_authority = false;
    for &[kind, index, length] in description.as_chunks().0.iter().take(FIELDS_MAX) {
        let kinds = [(0x00, 4), (0x10, 4), (0x40, 6), (0x20, 5), (0x80, 7)];
        let (pattern, bits) = kinds[usize::from(kind) % kinds.len()];
        let is_literal = pattern & 0xa0 == 0;
        let string = [integer(kind & 0x80, 7, length.into()), vec![kind; length.into()]].concat();
        let mut name = integer(pattern, bits, index.into());
        if is_literal && index == 0 {
            name.extend(&string);
        }
        let value = if is_literal { &string[..] } else { &[] };
        let is_first = is_literal && index == 1 && !std::mem::replace(&mut has_authority, true);
        sent.extend([&name, value].concat());
        expected.extend([&name[..], if is_first && length > 0 { REPLACEMENT } else { value }].concat());
    }
    assert_eq!(filter(&headers(flags, &sent), usize::MAX), headers(flags, &expected));
}

fn integer(pattern: u8, bits: u32, value: usize) -> Vec<u8> {
    let full = (1 << bits) - 1;
    let mut bytes = vec![pattern | value.min(full) as u8];
    if let Some(mut rest) = value.checked_sub(full) {
        while rest >= 0x80 {
            bytes.push(0x80 | rest as u8);
            rest >>= 7;
        }
        bytes.push(rest as u8);
    }
    bytes
}

/// Builds a HEADERS frame whose padding and priority bytes look like authority fields.
fn headers(flags: u8, fields: &[u8]) -> Vec<u8> {
    let if_set = |flag: u8, bytes: &'static [u8]| if flags & flag != 0 { bytes } else { &[] };
    let length = if_set(PADDED, b"\x04");
    let padding = if_set(PADDED, b"\x41\x02/s");
    frame(HEADERS, flags, &[length, if_set(PRIORITY, b"\x41\x03/so"), fields, padding].concat())
}

fn frame(kind: u8, flags: u8, payload: &[u8]) -> Vec<u8> {
    [&(payload.len() as u32).to_be_bytes()[1..], &[kind, flags, 0, 0, 0, 1], payload].concat()
}

/// Returns the complete frames at the start of `bytes`.
fn frames(mut bytes: &[u8]) -> Vec<Frame<'_>> {
    let mut frames = Vec::new();
    while let Some((head, rest)) = bytes.split_first_chunk::<9>() {
        let length = u32::from_be_bytes([0, head[0], head[1], head[2]]);
        let Some((payload, rest)) = rest.split_at_checked(length as usize) else { break };
        frames.push(Frame { head: &head[3..], payload });
        bytes = rest;
    }
    frames
}

/// Runs the filter and returns what the server receives after the preface.
fn filter(frames: &[u8], piece_bytes: usize) -> Vec<u8> {
    let mut passed = Vec::new();
    let socket = Socket { unread: &[PREFACE, frames].concat(), piece_bytes };
    expect_ready(csi_authority::copy(socket, &mut passed)).unwrap_err();
    passed.strip_prefix(PREFACE).unwrap().to_vec()
}

struct Socket<'a> {
    unread: &'a [u8],
    piece_bytes: usize,
}

impl AsyncRead for Socket<'_> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let (piece, rest) =
            self.unread.split_at(self.unread.len().min(self.piece_bytes).min(into.remaining()));
        into.put_slice(piece);
        self.unread = rest;
        Poll::Ready(Ok(()))
    }
}

fn seeds() -> Vec<Vec<u8>> {
    let fields = b"\x3f\xe1\x1f\x83\x86\x44\x02/a\x40\x01a\x01b\x41\x09/csi.sock\x5f\x00\x03a/b";
    let call = |flags| [vec![2], frame(4, 0, b""), headers(flags, fields), frame(0, 1, &[0; 5])].concat();
    vec![call(0), call(PADDED | PRIORITY)]
}
