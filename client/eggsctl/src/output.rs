//! What commands print: names, tables, JSON documents; and the standard output they go to.
//!
//! Standard output may be a terminal, a file or a pipe whose reader leaves early. Names are any bytes:
//! a terminal gets them escaped, everything else gets them raw; in JSON `name` is text and, when the
//! bytes are not UTF-8, `name_hex` holds them exactly.

use std::borrow::Cow;
use std::fmt;
use std::io::{self, BufWriter, IsTerminal, Stdout, Write};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use eggs_client::{Metadata, Usage};
pub use eggs_proto::text::{count, size};
use eggs_proto::{InodeId, InodeType, SpecialFile, Time};
use eggs_trees::path::escape;
use eggs_trees::{Failed, times};
use parking_lot::Mutex;
use serde::Serialize;
use serde_json::{Value, json};

use crate::failure::{Failure, Outcome};
use crate::interrupt::Held;
pub use crate::stderr::{complain, set_bar, take_bar, warn};

/// When output is coloured.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, clap::ValueEnum)]
pub enum Color {
    /// On a terminal, unless NO_COLOR is set.
    #[default]
    Auto,
    Always,
    Never,
}

/// What a command prints, and whether it has failed so far. There is one per process, and `main` ends it with [`Out::finish`].
#[derive(Debug)]
pub struct Out {
    /// The name that messages start with.
    pub command: &'static str,
    writer: Mutex<Writer>,
    terminal: bool,
    color: bool,
    /// A JSON array is being printed.
    has_rows: AtomicBool,
    has_failed: AtomicBool,
    /// The first write that has failed. All later ones fail in the same way.
    broken: OnceLock<Failure>,
}

type Writer = BufWriter<Held<Stdout>>;

impl Out {
    pub fn new(command: &'static str, color: Color) -> Out {
        let terminal = io::stdout().is_terminal();
        let color = match color {
            Color::Always => true,
            Color::Never => false,
            Color::Auto => terminal && std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty()),
        };
        let writer = Mutex::new(BufWriter::with_capacity(64 << 10, Held(io::stdout())));
        let (has_rows, has_failed, broken) = Default::default();
        Out { command, writer, terminal, color, has_rows, has_failed, broken }
    }

    fn write(&self, write: impl FnOnce(&mut Writer) -> io::Result<()>) -> Outcome {
        if !self.is_broken()
            && let Err(error) = write(&mut self.writer.lock())
        {
            let _ = self.broken.set(Failure::output(&error));
        }
        self.broken.get().cloned().map_or(Ok(()), Err)
    }

    pub fn is_broken(&self) -> bool {
        self.broken.get().is_some()
    }

    /// Raw bytes: file contents.
    pub fn bytes(&self, bytes: &[u8]) -> Outcome {
        self.write(|writer| writer.write_all(bytes))
    }

    /// A line of text.
    pub fn line(&self, text: impl fmt::Display) -> Outcome {
        self.write(|writer| writeln!(writer, "{text}"))
    }

    /// A line that ends with a name.
    pub fn named_line(&self, before: &str, name: &[u8], kind: Option<InodeType>, after: &[u8]) -> Outcome {
        let (color, reset): (&[u8], &[u8]) = match kind.filter(|_| self.color) {
            Some(InodeType::Directory) => (b"\x1b[1;34m", b"\x1b[0m"),
            Some(InodeType::Symlink) => (b"\x1b[36m", b"\x1b[0m"),
            Some(InodeType::File) | None => (b"", b""),
        };
        self.bytes(&[before.as_bytes(), color, &self.shown(name), reset, &self.shown(after), b"\n"].concat())
    }

    /// One document.
    pub fn json(&self, document: &impl Serialize) -> Outcome {
        self.write(|writer| Ok(serde_json::to_writer_pretty(writer, document)?))?;
        self.bytes(b"\n")
    }

    /// One row of an array, printed at once: an array of millions needs no memory. [`Out::json_end`] closes the array.
    pub fn json_row(&self, row: &impl Serialize) -> Outcome {
        self.bytes(if self.has_rows.swap(true, Relaxed) { b",\n" } else { b"[\n" })?;
        self.write(|writer| Ok(serde_json::to_writer(writer, row)?))
    }

    /// Closes the array of the rows printed so far, which may be none.
    pub fn json_end(&self) -> Outcome {
        self.bytes(if self.has_rows.swap(false, Relaxed) { b"\n]\n" } else { b"[]\n" })
    }

    pub fn flush(&self) -> Outcome {
        self.write(Write::flush)
    }

    /// Prints a message that is no failure to standard error, after all output so far.
    pub fn remark(&self, words: impl fmt::Display) {
        let _ = self.flush();
        complain(&format!("eggsctl: {}: {words}", self.command));
    }

    /// Makes the command fail at its end, even if the reader of its output leaves before then.
    pub fn fail(&self) {
        self.has_failed.store(true, Relaxed);
    }

    /// The same, with a message after all output so far.
    pub fn refuse(&self, failure: &Failure) {
        self.fail();
        let _ = self.flush();
        failure.print(self.command);
    }

    /// Takes the result of one operand. A refusal is printed and becomes `None`, so that the command continues with the others, as
    /// `rm` and `cat` do. Returns a failure that is final.
    pub fn note<T>(&self, result: Result<T, impl Into<Failure>>) -> Outcome<Option<T>> {
        match result.map_err(Into::into) {
            Err(failure) if !failure.is_final() => {
                self.refuse(&failure);
                Ok(None)
            }
            result => result.map(Some),
        }
    }

    /// The same for an operation that has a summary also after a refusal. Flushes what it has printed.
    pub fn summary<S: Copy>(&self, result: Result<S, Failed<S>>) -> Outcome<S> {
        let summary = *result.as_ref().unwrap_or_else(|failed| failed.summary());
        self.note(result)?;
        self.flush().map(|()| summary)
    }

    /// Flushes, and returns how the command ends. A closed pipe is no failure, and hides none. Nor does a service fail because of
    /// output that it has ignored.
    pub fn finish(&self, outcome: Outcome, is_service: bool) -> Outcome {
        match (outcome, self.flush()) {
            (Ok(()) | Err(Failure::OutputClosed), Err(failure @ Failure::OutputFailed(_))) if !is_service => {
                Err(failure)
            }
            (Ok(()) | Err(Failure::OutputClosed), _) if self.has_failed.load(Relaxed) => {
                Err(Failure::Reported)
            }
            (Err(failure), Err(lost @ Failure::OutputFailed(_)))
                if !is_service && !matches!(failure, Failure::OutputFailed(_)) =>
            {
                lost.print(self.command);
                Err(failure)
            }
            (outcome, _) => outcome,
        }
    }

    /// A name for the reader: escaped on a terminal, unchanged for programs.
    fn shown<'a>(&self, name: &'a [u8]) -> Cow<'a, [u8]> {
        if self.terminal { Cow::Owned(escape(name).into_bytes()) } else { Cow::Borrowed(name) }
    }
}

/// A name in JSON: text, and its bytes if they are not UTF-8.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct JsonName {
    pub name: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub name_hex: Option<String>,
}

impl JsonName {
    pub fn of(name: &[u8]) -> JsonName {
        let name_hex = str::from_utf8(name).is_err().then(|| hex(name));
        JsonName { name: String::from_utf8_lossy(name).into_owned(), name_hex }
    }
}

/// A path in JSON, as [`JsonName`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct JsonPath {
    pub path: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub path_hex: Option<String>,
}

impl JsonPath {
    pub fn of(path: &[u8]) -> JsonPath {
        let JsonName { name, name_hex } = JsonName::of(path);
        JsonPath { path: name, path_hex: name_hex }
    }
}

/// The target of a symbolic link.
#[derive(Debug, Serialize)]
pub struct JsonLink {
    pub target: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub target_hex: Option<String>,
}

impl JsonLink {
    pub fn of(target: &[u8]) -> JsonLink {
        let JsonName { name, name_hex } = JsonName::of(target);
        JsonLink { target: name, target_hex: name_hex }
    }
}

/// A JSON object with the fields of [`JsonPath`] and others.
pub fn with_path(path: &[u8], fields: Value) -> Value {
    let mut document = json!(JsonPath::of(path));
    extend(&mut document, fields);
    document
}

/// Adds the fields of one JSON object to another.
pub fn extend(document: &mut Value, fields: Value) {
    if let (Value::Object(document), Value::Object(fields)) = (document, fields) {
        document.extend(fields);
    }
}

/// An attribute that people can change, unless it is not known what it was at the time that was asked for.
pub fn known<T>(found: &Metadata, attribute: T) -> Option<T> {
    (!found.is_later).then_some(attribute)
}

/// The fields that `ls` and `find` have in common. Null: not known.
#[derive(Debug, Serialize)]
pub struct JsonAttributes {
    size: u64,
    mtime_ns: i64,
    mtime: Option<String>,
    mode: Option<String>,
    uid: Option<u32>,
    gid: Option<u32>,
    /// Directories have none.
    #[serde(skip_serializing_if = "Option::is_none")]
    crc: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    device: Option<[u32; 2]>,
}

impl JsonAttributes {
    pub fn of(found: &Metadata) -> JsonAttributes {
        JsonAttributes {
            size: found.size,
            mtime_ns: known(found, found.mtime.0.cast_signed()).unwrap_or(0),
            mtime: known(found, found.mtime).and_then(json_time),
            mode: known(found, octal(found.mode)),
            uid: known(found, found.uid),
            gid: known(found, found.gid),
            crc: found.crc.map(json_crc),
            device: device(found),
        }
    }
}

/// The major and minor number of a device.
pub fn device(found: &Metadata) -> Option<[u32; 2]> {
    let is_device = found.special_file().is_some_and(SpecialFile::is_device);
    is_device.then(|| [found.device.major(), found.device.minor()])
}

/// `0x00000abc`: a CRC-32 in JSON.
pub fn json_crc(crc: u32) -> String {
    format!("{crc:#010x}")
}

/// RFC 3339 for JSON; nothing for a time that is unset.
pub fn json_time(time: Time) -> Option<String> {
    (!time.is_unset()).then(|| times::rfc3339(time))
}

/// The fields that mark stored totals. Exact ones do not have them.
#[derive(Debug, Serialize)]
pub struct JsonStored {
    stored: bool,
    /// Null if that is not known.
    current_to: Option<String>,
}

impl JsonStored {
    pub fn of(usage: &Usage) -> Option<JsonStored> {
        usage.is_stored.then(|| JsonStored { stored: true, current_to: json_time(usage.current_to) })
    }
}

/// Says how old totals may be. `None`: they are exact.
pub fn stored_remark(usage: &Usage) -> Option<String> {
    let lacks = if usage.current_to.is_unset() {
        "recent changes; their age is not known".to_owned()
    } else {
        let seconds = times::now().since(usage.current_to).as_secs() + 1;
        format!("changes of the last {}", eggs_proto::text::duration(seconds))
    };
    usage.is_stored.then(|| {
        format!("a shard is slow or much has changed, so these are stored totals, which may lack {lacks}")
    })
}

/// `1 directory, 3 files`, of numbers with their singulars and plurals. Zeros are left out; `None` if all are.
pub fn counts<const N: usize>(parts: [(u64, &str, &str); N]) -> Option<String> {
    let parts =
        parts.into_iter().filter(|part| part.0 > 0).map(|(number, one, many)| count(number, one, many));
    parts.reduce(|all, part| format!("{all}, {part}"))
}

/// Follows the time at which a name has ended.
pub fn by_login(login: Option<&str>) -> String {
    login.map(|login| format!(" by {}", eggs_trees::path::escape(login.as_bytes()))).unwrap_or_default()
}

/// `0644`.
pub fn octal(mode: u32) -> String {
    format!("{:04o}", mode & 0o7777)
}

pub fn hex(bytes: &[u8]) -> String {
    data_encoding::HEXLOWER.encode(bytes)
}

/// `drwxr-xr-x`, as `ls` has it.
pub fn permissions(inode: InodeId, mode: u32) -> String {
    let kind = match (inode.special_file(), inode.kind()) {
        (Some(SpecialFile::Fifo), _) => 'p',
        (Some(SpecialFile::Socket), _) => 's',
        (Some(SpecialFile::CharacterDevice), _) => 'c',
        (Some(SpecialFile::BlockDevice), _) => 'b',
        (None, Some(InodeType::Directory)) => 'd',
        (None, Some(InodeType::Symlink)) => 'l',
        (None, Some(InodeType::File)) => '-',
        (None, None) => '?',
    };
    let mut text = String::with_capacity(10);
    text.push(kind);
    for (shift, special, letter) in [(6, 0o4000, 's'), (3, 0o2000, 's'), (0, 0o1000, 't')] {
        let bits = mode >> shift;
        text.push(if bits & 4 != 0 { 'r' } else { '-' });
        text.push(if bits & 2 != 0 { 'w' } else { '-' });
        text.push(match (mode & special != 0, bits & 1 != 0) {
            (false, false) => '-',
            (false, true) => 'x',
            (true, true) => letter,
            (true, false) => letter.to_ascii_uppercase(),
        });
    }
    text
}

/// `37 %`; `-` if the whole is 0.
pub fn percent(part: u64, whole: u64) -> String {
    if whole == 0 {
        return "-".to_owned();
    }
    format!("{} %", u128::from(part) * 100 / u128::from(whole))
}

/// A table without frames: columns two spaces apart, numbers to the right, no blanks at the ends of lines.
pub fn table<const N: usize>(
    header: [&str; N],
    right: &[usize],
    rows: impl IntoIterator<Item = [String; N]>,
) -> String {
    let mut table = comfy_table::Table::new();
    table.load_preset(comfy_table::presets::NOTHING);
    table.set_content_arrangement(comfy_table::ContentArrangement::Disabled);
    table.set_header(header);
    for (index, column) in table.column_iter_mut().enumerate() {
        column.set_padding((0, 2));
        if right.contains(&index) {
            column.set_cell_alignment(comfy_table::CellAlignment::Right);
        }
    }
    table.add_rows(rows);
    table.lines().map(|line| line.trim_end().to_owned()).collect::<Vec<_>>().join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;
    use eggs_proto::ShardId;

    #[test]
    fn operands_after_a_refusal_are_still_done() {
        let out = Out::new("rm", Color::Never);
        let note = |outcome: Outcome| out.note(outcome);
        note(Err(Failure::refused("/a", "no such file or directory"))).unwrap();
        note(Ok(())).unwrap();
        assert!(note(Err(Failure::Unreachable("x".into()))).is_err());
        assert!(matches!(out.finish(Ok(()), false), Err(Failure::Reported)));
    }

    #[test]
    fn permissions_read_as_in_ls() {
        let inode = |kind| InodeId::new(kind, ShardId(1), 1);
        assert_eq!(permissions(inode(InodeType::Directory), 0o755), "drwxr-xr-x");
        assert_eq!(permissions(inode(InodeType::File), 0o4751), "-rwsr-x--x");
        assert_eq!(permissions(inode(InodeType::File), 0o2640), "-rw-r-S---");
        assert_eq!(permissions(inode(InodeType::Directory), 0o1777), "drwxrwxrwt");
        assert_eq!(permissions(inode(InodeType::Symlink), 0o777), "lrwxrwxrwx");
        let pipe = inode(InodeType::File).of_special_file(SpecialFile::Fifo);
        assert_eq!(permissions(pipe, 0o644), "prw-r--r--");
    }

    #[test]
    fn json_names_lose_nothing() {
        assert_eq!(JsonName::of(b"a"), JsonName { name: "a".into(), name_hex: None });
        let name = JsonName::of(b"a\xff");
        assert_eq!(name.name_hex.as_deref(), Some("61ff"));
        assert_eq!(name.name, "a\u{fffd}");
    }

    #[test]
    fn sizes_and_shares() {
        assert_eq!(size(0), "0 B");
        assert_eq!(size(3 << 29), "1.5 GiB");
        assert_eq!(percent(1, 0), "-");
        assert_eq!(percent(u64::MAX, u64::MAX), "100 %");
        assert_eq!(octal(0o100_644), "0644");
    }

    #[test]
    fn tables_have_no_frames() {
        let rows = [["a", "1"], ["longer", "1000"]].map(|row| row.map(String::from));
        assert_eq!(table(["NAME", "SIZE"], &[1], rows), "NAME    SIZE\na          1\nlonger  1000");
    }
}
