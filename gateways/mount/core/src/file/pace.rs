//! Distinguishes the output of a running program from a file that is being copied (ADR 0031).
//!
//! `tee log` and `curl -o file` open and write a file in the same way, and so do `job > log` and `dd
//! of=file`. Only the writes differ: output is text or short records that arrive slowly, while a copy arrives
//! fast or in large blocks. Time is divided into *rounds*, each of which ends with [`super::Event::LogsDue`].

use std::time::Duration;

/// Length of a round, the interval at which a file's writes are classified. Other hosts see new output after
/// one round, plus one publication, plus the second for which they cache a file's size.
pub const ROUND: Duration = Duration::from_secs(2);
/// Writing more bytes than this in one interval (round) indicates that the file is being copied. Single lines
/// are not counted.
const ROUND_BYTES_MAX: u64 = 128 << 10;
/// Buffer size of stdio and `tee`. Programs that copy files use larger buffers.
const BUFFER_BYTES: usize = 8192;
/// Maximum size of a short record, which is less than one network packet of a download.
const RECORD_BYTES_MAX: usize = 1023;
/// A write whose length is a multiple of this counts as a full buffer, whatever its last byte is.
const SECTOR_BYTES: usize = 512;
/// After writes that suggest a copy, the file counts as program output again after this many intervals
/// (rounds) of slow writes, or after one complete line.
const DOUBT_ROUNDS: u8 = 3;

/// Classification of the bytes of one write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Shape {
    /// Text that ends with a complete line.
    Lines,
    /// A buffer of text that contains a line ending.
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
        // These control characters indicate binary data, because terminals have no use for them.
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

/// Classification of a file, based on its writes so far.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum WritePattern {
    /// The file may be a copy.
    Unknown,
    /// The file has received lines of text during only one interval (round). A dump or a generated source
    /// file can also start like that.
    FirstLines,
    /// The file has kept growing like program output.
    Output,
}

/// How a file was written since it was opened or emptied.
#[derive(Debug, Default)]
pub(crate) struct WritePatternTracker {
    /// Whether the file was changed other than by writes at its end since the last publication started.
    is_patched: bool,
    has_lines: bool,
    /// Number of intervals (rounds) in which the file was written.
    rounds: u8,
    /// Remaining intervals of slow writes before the file stops being suspected of being a copy. See
    /// [`DOUBT_ROUNDS`].
    doubt: u8,
    /// Bytes written in the current interval (round).
    bytes: u64,
    has_writes: bool,
    /// Bytes in short writes since the last complete line. Python writes the line ending separately.
    begun_line: u64,
}

impl WritePatternTracker {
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
            // Add one, because the current interval (round) is already partly over and does not count.
            self.doubt = DOUBT_ROUNDS + 1;
        }
    }

    pub fn patched(&mut self) {
        self.is_patched = true;
    }

    pub fn sealed(&mut self) {
        self.is_patched = false;
    }

    pub fn end_round(&mut self) -> WritePattern {
        if std::mem::take(&mut self.has_writes) {
            (self.rounds, self.doubt) = (self.rounds.saturating_add(1), self.doubt.saturating_sub(1));
        }
        let is_slow = std::mem::take(&mut self.bytes) <= ROUND_BYTES_MAX && self.doubt == 0;
        if !is_slow || self.is_patched {
            WritePattern::Unknown
        } else if self.rounds > 1 {
            WritePattern::Output
        } else if self.has_lines {
            WritePattern::FirstLines
        } else {
            WritePattern::Unknown
        }
    }
}
