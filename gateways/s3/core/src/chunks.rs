//! Rewrites an `aws-chunked` body before it reaches `s3s`, which buffers every chunk that has a signature,
//! even in an unsigned body (S3-5).
//!
//! SDKs send a whole body as one unsigned chunk, so unsigned chunks are split as they arrive, and lose any
//! signature. A signed chunk cannot be split, so its size is limited to the memory that is reserved for it.

use std::collections::VecDeque;

use bytes::{Bytes, BytesMut};

use crate::refusal::{Result, refuse};

pub const SIGNED_BYTES_MAX: u64 = 16 << 20;
/// Maximum length of a chunk's header line. A size and a signature take about 100 bytes.
const LINE_BYTES_MAX: usize = 256;
const END: &[u8] = b"\r\n";

#[derive(Debug, Clone, Copy)]
enum ChunkParserState {
    Size,
    /// Chunk data, with the number of bytes remaining.
    Data(u64),
    EndOfData,
    /// The trailers, whose size `s3s` limits.
    Trailers,
}

#[derive(Debug)]
pub struct Chunks {
    is_signed: bool,
    /// The most memory that is reserved for a signed chunk.
    signed_bytes_max: u64,
    state: ChunkParserState,
    line: Vec<u8>,
    /// A signed chunk is passed on in one piece, since a list of many small ones would take more memory than
    /// its bytes.
    signed: BytesMut,
}

impl Chunks {
    /// Creates a rewriter. `length` is the total length of all chunks, as claimed by the request.
    pub fn new(is_signed: bool, length: u64) -> Chunks {
        Chunks {
            is_signed,
            signed_bytes_max: length.min(SIGNED_BYTES_MAX),
            state: ChunkParserState::Size,
            line: Vec::new(),
            signed: BytesMut::new(),
        }
    }

    /// Returns the maximum input size for one [`Chunks::take`]. The limit is needed because tiny chunks grow
    /// twentyfold in the output.
    pub fn bytes_at_once(&self) -> usize {
        match self.state {
            ChunkParserState::Data(left) => usize::try_from(left).unwrap_or(usize::MAX),
            _ => LINE_BYTES_MAX,
        }
    }

    /// Consumes the next bytes of the body, and appends to `output` the bytes that can be passed on.
    pub fn take(&mut self, mut input: Bytes, output: &mut VecDeque<Bytes>) -> Result<()> {
        while !input.is_empty() {
            match self.state {
                ChunkParserState::Trailers => output.push_back(std::mem::take(&mut input)),
                ChunkParserState::Data(left) => {
                    let data = input.split_to(left.min(input.len() as u64) as usize);
                    let left = left - data.len() as u64;
                    self.state =
                        if left == 0 { ChunkParserState::EndOfData } else { ChunkParserState::Data(left) };
                    if self.is_signed {
                        self.signed.extend_from_slice(&data);
                    } else {
                        output.extend([format!("{:x}\r\n", data.len()).into(), data, END.into()]);
                    }
                }
                ChunkParserState::Size | ChunkParserState::EndOfData => {
                    let end = input.iter().position(|&byte| byte == b'\n').map_or(input.len(), |at| at + 1);
                    if self.line.len() + end > LINE_BYTES_MAX {
                        refuse!(IncompleteBody, "the body is not valid aws-chunked encoding");
                    }
                    self.line.extend_from_slice(&input.split_to(end));
                    if self.line.ends_with(b"\n") {
                        self.end_line(output)?;
                    }
                }
            }
        }
        Ok(())
    }

    fn end_line(&mut self, output: &mut VecDeque<Bytes>) -> Result<()> {
        let line = std::mem::take(&mut self.line);
        if let (ChunkParserState::EndOfData, END) = (self.state, &line[..]) {
            self.state = ChunkParserState::Size;
            output.extend(
                self.is_signed
                    .then(|| [std::mem::take(&mut self.signed).freeze(), END.into()])
                    .into_iter()
                    .flatten(),
            );
            return Ok(());
        }
        let line = std::str::from_utf8(&line)
            .ok()
            .filter(|_| matches!(self.state, ChunkParserState::Size))
            .unwrap_or_default();
        let (size, rest) = line.split_at(line.find([';', '\r']).unwrap_or(0));
        let Ok(size) = u64::from_str_radix(size, 16) else {
            refuse!(IncompleteBody, "the body is not valid aws-chunked encoding")
        };
        if self.is_signed {
            if size > self.signed_bytes_max {
                refuse!(
                    InvalidRequest,
                    "a signed chunk must not exceed {SIGNED_BYTES_MAX} bytes or the length of the body"
                );
            }
            self.signed.reserve(size as usize);
        }
        // Re-encode the size, so that `s3s` cannot parse it differently.
        output.extend((self.is_signed || size == 0).then(|| format!("{size:x}{rest}").into()));
        self.state = if size == 0 { ChunkParserState::Trailers } else { ChunkParserState::Data(size) };
        Ok(())
    }

    /// Checks that the body may end here. `s3s` would accept a body that lacks its last, empty chunk.
    pub fn end(&self) -> Result<()> {
        match self.state {
            ChunkParserState::Trailers => Ok(()),
            _ => refuse!(IncompleteBody, "the body ends before its last chunk"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn passed(is_signed: bool, body: &str, step: usize) -> Result<String> {
        let mut chunks = Chunks::new(is_signed, u64::MAX);
        let mut output = VecDeque::new();
        for piece in body.as_bytes().chunks(step) {
            chunks.take(Bytes::copy_from_slice(piece), &mut output)?;
        }
        chunks.end().map(|()| String::from_utf8(Vec::from(output).concat()).unwrap())
    }

    #[test]
    fn unsigned_chunks_are_split_and_signed_chunks_are_unchanged() {
        assert_eq!(
            passed(false, "5\r\nhello\r\n0\r\na:b\r\n\r\n", 3).unwrap(),
            "3\r\nhel\r\n2\r\nlo\r\n0\r\na:b\r\n\r\n"
        );
        let signed = "5;chunk-signature=1\r\nhello\r\n0;chunk-signature=2\r\n\r\n";
        for step in 1..signed.len() {
            assert_eq!(passed(true, signed, step).unwrap(), signed);
        }
    }

    #[test]
    fn truncated_or_oversized_bodies_are_rejected() {
        for body in
            ["5\r\nhello\r\n", "5\r\nhelloo\r\n0\r\n", "5\r\nhello0\r\n", "x\r\n", "5\n", &"0".repeat(300)]
        {
            assert_eq!(passed(false, body, 4).unwrap_err().code, "IncompleteBody", "{body:?}");
        }
        assert_eq!(passed(true, "1000001;chunk-signature=1\r\n", 4).unwrap_err().code, "InvalidRequest");
    }
}
