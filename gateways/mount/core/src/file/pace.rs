//! Tells the output of a running program from a file that is being copied (ADR 0031).
//!
//! `tee log` and `curl -o file` open and write a file in the same way, and so do `job > log` and
//! `dd of=file`. Only the writes differ: output is text or short records that come slowly, and a copy comes
//! fast or in large blocks. Time passes in *rounds*, each of which ends with [`super::Event::LogsDue`].

use std::time::Duration;

/// How long a round is. Other hosts see output after a round, a publication, and the second for which they
/// believe a size.
pub const ROUND: Duration = Duration::from_secs(2);
/// More bytes in a round are a copy. Single lines do not count.
const ROUND_BYTES_MAX: u64 = 128 << 10;
/// The buffer of stdio and `tee`. Programs that copy have larger ones.
const BUFFER_BYTES: usize = 8192;
/// Less than a packet of a download.
const RECORD_BYTES_MAX: usize = 1023;
/// A write of a multiple of this is a full buffer, whatever it ends with.
const SECTOR_BYTES: usize = 512;
/// After a sign of a copy, this many rounds with slow writes make the file output again. So does one whole
/// line.
const DOUBT_ROUNDS: u8 = 3;

/// What the bytes of a write look like.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Shape {
    /// Text that ends with a line.
    Lines,
    /// A buffer of text with the end of a line in it.
    Text,
    /// Part of a line, or a short binary record.
    Record,
    /// Binary data, or a large block.
    Bulk,
}

impl Shape {
    pub fn of(data: &[u8]) -> Shape {
        let start = &data[..data.len().min(BUFFER_BYTES)];
        let is_cut = data.len().is_multiple_of(SECTOR_BYTES);
        let ends_line = !is_cut && matches!(data.last(), Some(b'\n' | b'\r'));
        let is_large = data.len() > BUFFER_BYTES;
        if is_large && !ends_line {
            return Shape::Bulk;
        }
        // Terminals have no use for these control characters.
        if start.iter().any(|byte| matches!(byte, 0..=6 | 16..=26)) {
            return if is_cut || data.len() > RECORD_BYTES_MAX { Shape::Bulk } else { Shape::Record };
        }
        if ends_line && !is_large {
            Shape::Lines
        } else if start.contains(&b'\n') {
            Shape::Text
        } else {
            Shape::Record
        }
    }
}

/// What the writes so far say about a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// It may be a copy.
    Unknown,
    /// It has got lines in one round. A dump or a generated source file can begin like that, too.
    FirstLines,
    /// It has kept growing like output.
    Output,
}

/// How a file was written since it was opened or emptied.
#[derive(Debug, Default)]
pub(crate) struct Pace {
    /// Since the last publication began, it was changed otherwise than by writes at its end.
    is_patched: bool,
    has_lines: bool,
    /// Rounds with writes.
    rounds: u8,
    /// See [`DOUBT_ROUNDS`].
    doubt: u8,
    /// Of this round.
    bytes: u64,
    has_writes: bool,
    /// The bytes of the short writes since the last line. Python writes the end of a line by itself.
    begun_line: u64,
}

impl Pace {
    pub fn wrote(&mut self, length: u64, shape: Shape, is_at_end: bool) {
        self.is_patched |= !is_at_end;
        self.has_lines |= matches!(shape, Shape::Lines | Shape::Text);
        self.has_writes = true;
        self.bytes = self.bytes.saturating_add(length);
        let line = std::mem::take(&mut self.begun_line).saturating_add(length);
        match shape {
            Shape::Record => self.begun_line = line,
            Shape::Lines if line <= RECORD_BYTES_MAX as u64 => self.bytes = self.bytes.saturating_sub(line),
            _ => {}
        }
        if shape == Shape::Lines {
            self.doubt = 0;
        } else if shape == Shape::Bulk || self.bytes > ROUND_BYTES_MAX {
            // The end of this round does not count.
            self.doubt = DOUBT_ROUNDS + 1;
        }
    }

    pub fn patched(&mut self) {
        self.is_patched = true;
    }

    pub fn sealed(&mut self) {
        self.is_patched = false;
    }

    pub fn end_round(&mut self) -> Verdict {
        if std::mem::take(&mut self.has_writes) {
            (self.rounds, self.doubt) = (self.rounds.saturating_add(1), self.doubt.saturating_sub(1));
        }
        let is_slow = std::mem::take(&mut self.bytes) <= ROUND_BYTES_MAX && self.doubt == 0;
        if !is_slow || self.is_patched {
            Verdict::Unknown
        } else if self.rounds > 1 {
            Verdict::Output
        } else if self.has_lines {
            Verdict::FirstLines
        } else {
            Verdict::Unknown
        }
    }
}
