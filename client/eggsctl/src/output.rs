//! Standard output of commands, and the formatting of names, tables and JSON documents.
//!
//! Standard output may be a terminal, a file or a pipe whose reader exits early. Names are arbitrary bytes:
//! they are escaped on a terminal, and written raw everywhere else. In JSON, `name` is text and, when the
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
use unicode_width::UnicodeWidthStr as _;

use crate::failure::{CommandFailure, Outcome};
use crate::interrupt::InterruptibleWriter;
pub use crate::stderr::{complain, set_bar, take_bar, warn};
use crate::terminal::{self, Facts};

/// The width that is assumed for columns if a terminal does not report its own.
const USUAL_WIDTH: usize = 80;

/// When output is coloured.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, clap::ValueEnum)]
pub enum Color {
    /// On a terminal, unless NO_COLOR is set.
    #[default]
    Auto,
    Always,
    Never,
}

/// The standard output of a command, and whether the command has failed so far. There is one per process, and
/// `main` ends it with [`Out::finish`].
#[derive(Debug)]
pub struct Out {
    /// The command's name, which prefixes messages.
    pub command: &'static str,
    /// Whether `-v` was given.
    pub is_verbose: bool,
    writer: Mutex<Writer>,
    terminal: bool,
    /// The width of the terminal, if it is known.
    width: Option<usize>,
    color: bool,
    /// Whether a JSON array has been opened and not closed yet.
    has_rows: AtomicBool,
    has_failed: AtomicBool,
    /// The error of the first failed write. All later writes return the same error.
    broken: OnceLock<CommandFailure>,
}

type Writer = BufWriter<InterruptibleWriter<Stdout>>;

impl Out {
    pub fn new(command: &'static str, color: Color) -> Out {
        let terminal = io::stdout().is_terminal();
        let color = match color {
            Color::Always => true,
            Color::Never => false,
            Color::Auto => terminal && std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty()),
        };
        let writer = Mutex::new(BufWriter::with_capacity(64 << 10, InterruptibleWriter(io::stdout())));
        let (has_rows, has_failed, broken) = Default::default();
        Out {
            command,
            is_verbose: false,
            writer,
            terminal,
            width: terminal::width(io::stdout()),
            color,
            has_rows,
            has_failed,
            broken,
        }
    }

    pub fn verbose(self, is_verbose: bool) -> Out {
        Out { is_verbose, ..self }
    }

    /// Prints what was done to one file if `-v` was given. Like all lines of `-v`, it goes to standard error.
    pub fn list(&self, words: impl fmt::Display) {
        if self.is_verbose {
            complain(&words.to_string());
        }
    }

    fn write(&self, write: impl FnOnce(&mut Writer) -> io::Result<()>) -> Outcome {
        if !self.is_broken()
            && let Err(error) = write(&mut self.writer.lock())
        {
            let _ = self.broken.set(CommandFailure::output(&error));
        }
        self.broken.get().cloned().map_or(Ok(()), Err)
    }

    pub fn is_broken(&self) -> bool {
        self.broken.get().is_some()
    }

    /// Writes raw bytes, such as file contents.
    pub fn bytes(&self, bytes: &[u8]) -> Outcome {
        self.write(|writer| writer.write_all(bytes))
    }

    /// Writes a line of text.
    pub fn line(&self, text: impl fmt::Display) -> Outcome {
        self.write(|writer| writeln!(writer, "{text}"))
    }

    /// Writes a line with a file name between `before` and `after`. The name is coloured by `kind`, and
    /// escaped on a terminal.
    pub fn named_line(&self, before: &str, name: &[u8], kind: Option<InodeType>, after: &[u8]) -> Outcome {
        let (color, reset) = self.colors(kind);
        let name = [color.as_bytes(), &self.shown(name), reset.as_bytes()].concat();
        self.bytes(&[before.as_bytes(), &name, &self.shown(after), b"\n"].concat())
    }

    /// Writes names in columns, each followed by its mark. Only for a terminal.
    pub fn columns<'a>(&self, names: impl Iterator<Item = (&'a [u8], InodeType, &'a str)>) -> Outcome {
        let cell = |(name, kind, mark): (&[u8], InodeType, &str)| {
            let (color, reset) = self.colors(Some(kind));
            let name = escape(name);
            (format!("{color}{name}{reset}{mark}"), name.width() + mark.len())
        };
        let cells: Vec<_> = names.map(cell).collect();
        terminal::columns(&cells, self.width.unwrap_or(USUAL_WIDTH))
            .iter()
            .try_for_each(|line| self.line(line))
    }

    /// Returns the escape sequences that come before and after a name.
    fn colors(&self, kind: Option<InodeType>) -> (&'static str, &'static str) {
        match kind.filter(|_| self.color) {
            Some(InodeType::Directory) => ("\x1b[1;34m", "\x1b[0m"),
            Some(InodeType::Symlink) => ("\x1b[36m", "\x1b[0m"),
            Some(InodeType::File) | None => ("", ""),
        }
    }

    /// Returns whether a person reads the output. All other output keeps the format that scripts rely on.
    pub fn is_terminal(&self) -> bool {
        self.terminal
    }

    /// Writes a line of prose, which is wrapped on a terminal.
    pub fn sentence(&self, text: impl fmt::Display) -> Outcome {
        self.prose(2, text)
    }

    /// Like [`Out::sentence`], but indents the continuations by `indent` columns.
    pub fn prose(&self, indent: usize, text: impl fmt::Display) -> Outcome {
        self.line(terminal::wrap(&text.to_string(), self.width, indent))
    }

    pub fn facts(&self, facts: &Facts) -> Outcome {
        self.line(facts.text(self.width))
    }

    /// Writes one JSON document.
    pub fn json(&self, document: &impl Serialize) -> Outcome {
        self.write(|writer| Ok(serde_json::to_writer_pretty(writer, document)?))?;
        self.bytes(b"\n")
    }

    /// Writes one element of a JSON array immediately, so that an array of millions of rows is not held in
    /// memory. [`Out::json_end`] closes the array.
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

    /// Prints an informational message to standard error, after flushing all output so far.
    pub fn remark(&self, words: impl fmt::Display) {
        let _ = self.flush();
        complain(&format!("eggsctl: {}: {words}", self.command));
    }

    /// Makes the command fail when it finishes, even if the reader of its output exits before then.
    pub fn fail(&self) {
        self.has_failed.store(true, Relaxed);
    }

    /// Marks the command as failed, and prints `failure` after flushing all output so far.
    pub fn refuse(&self, failure: &CommandFailure) {
        self.fail();
        let _ = self.flush();
        failure.print(self.command);
    }

    /// Handles the result of one operand. A rejection is printed and becomes `None`, so that the command
    /// continues with the remaining operands, as `rm` and `cat` do. A failure that would affect all operands
    /// is returned.
    pub fn note<T>(&self, result: Result<T, impl Into<CommandFailure>>) -> Outcome<Option<T>> {
        match result.map_err(Into::into) {
            Err(failure) if !failure.is_final() => {
                self.refuse(&failure);
                Ok(None)
            }
            result => result.map(Some),
        }
    }

    /// Like `note`, for an operation that returns a summary even when it fails. Flushes the output, and
    /// returns the summary.
    pub fn summary<S: Copy>(&self, result: Result<S, Failed<S>>) -> Outcome<S> {
        let summary = *result.as_ref().unwrap_or_else(|failed| failed.summary());
        self.note(result)?;
        self.flush().map(|()| summary)
    }

    /// Flushes the output, and returns the command's final outcome. A closed pipe is not a failure, but does
    /// not hide an earlier failure either. A service does not fail because of output errors that it has
    /// ignored.
    pub fn finish(&self, outcome: Outcome, is_service: bool) -> Outcome {
        match (outcome, self.flush()) {
            (Ok(()) | Err(CommandFailure::OutputClosed), Err(failure @ CommandFailure::OutputFailed(_)))
                if !is_service =>
            {
                Err(failure)
            }
            (Ok(()) | Err(CommandFailure::OutputClosed), _) if self.has_failed.load(Relaxed) => {
                Err(CommandFailure::Reported)
            }
            (Err(failure), Err(lost @ CommandFailure::OutputFailed(_)))
                if !is_service && !matches!(failure, CommandFailure::OutputFailed(_)) =>
            {
                lost.print(self.command);
                Err(failure)
            }
            (outcome, _) => outcome,
        }
    }

    /// Returns `name` as it should be written: escaped on a terminal, unchanged for programs.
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

/// A path in JSON, encoded like [`JsonName`].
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

/// Returns a JSON object with the fields of [`JsonPath`] plus `fields`.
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

/// Returns a settable attribute, or `None` if its value at the requested time is unknown because the inode
/// has changed since.
pub fn known<T>(found: &Metadata, attribute: T) -> Option<T> {
    (!found.is_later).then_some(attribute)
}

/// The JSON fields that `ls` and `find` have in common. Unknown values are null.
#[derive(Debug, Serialize)]
pub struct JsonAttributes {
    size: u64,
    mtime_ns: i64,
    mtime: Option<String>,
    mode: Option<String>,
    uid: Option<u32>,
    gid: Option<u32>,
    /// CRC of the contents. Omitted for directories.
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

/// Returns the major and minor number if the inode is a device.
pub fn device(found: &Metadata) -> Option<[u32; 2]> {
    let is_device = found.special_file().is_some_and(SpecialFile::is_device);
    is_device.then(|| [found.device.major(), found.device.minor()])
}

/// Formats a CRC-32 for JSON, as in `0x00000abc`.
pub fn json_crc(crc: u32) -> String {
    format!("{crc:#010x}")
}

/// Formats a time as RFC 3339 for JSON. Returns `None` for an unset time.
pub fn json_time(time: Time) -> Option<String> {
    (!time.is_unset()).then(|| times::rfc3339(time))
}

/// JSON fields that mark usage totals as read from stored sums, which may be stale. Omitted for exact totals.
#[derive(Debug, Serialize)]
pub struct JsonStored {
    stored: bool,
    /// The time up to which the totals are current, or null if unknown.
    current_to: Option<String>,
}

impl JsonStored {
    pub fn of(usage: &Usage) -> Option<JsonStored> {
        usage.is_stored.then(|| JsonStored { stored: true, current_to: json_time(usage.current_to) })
    }
}

/// Returns a note on how stale the totals may be, or `None` if they are exact.
pub fn stored_remark(usage: &Usage) -> Option<String> {
    let lacks = if usage.current_to.is_unset() {
        "recent changes; their age is not known".to_owned()
    } else {
        let seconds = times::now().since(usage.current_to).as_secs() + 1;
        format!("changes from the last {}", eggs_proto::text::duration(seconds))
    };
    usage.is_stored.then(|| {
        format!("a shard is slow or there are many recent changes, so these are previously stored totals, which may not include {lacks}")
    })
}

/// Formats counts with their singular and plural nouns, as in `1 directory, 3 files`. Zero counts are
/// omitted. Returns `None` if all counts are zero.
pub fn counts<const N: usize>(parts: [(u64, &str, &str); N]) -> Option<String> {
    let parts =
        parts.into_iter().filter(|part| part.0 > 0).map(|(number, one, many)| count(number, one, many));
    parts.reduce(|all, part| format!("{all}, {part}"))
}

/// Returns ` by LOGIN`, to print after the time at which a name was removed. Empty if the login is unknown.
pub fn by_login(login: Option<&str>) -> String {
    login.map(|login| format!(" by {}", eggs_trees::path::escape(login.as_bytes()))).unwrap_or_default()
}

/// Formats permission bits in octal, as in `0644`.
pub fn octal(mode: u32) -> String {
    format!("{:04o}", mode & 0o7777)
}

pub fn hex(bytes: &[u8]) -> String {
    data_encoding::HEXLOWER.encode(bytes)
}

/// Formats the type and permissions like `ls`, as in `drwxr-xr-x`.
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

/// Formats `part` as a percentage of `whole`, as in `37 %`. Returns `-` if `whole` is 0.
pub fn percent(part: u64, whole: u64) -> String {
    if whole == 0 {
        return "-".to_owned();
    }
    format!("{} %", u128::from(part) * 100 / u128::from(whole))
}

/// Formats a table without borders or trailing blanks, with columns two spaces apart. The columns listed in
/// `right` are right-aligned.
pub fn table<const N: usize>(
    header: [&str; N],
    right: &[usize],
    rows: impl IntoIterator<Item = [String; N]>,
) -> String {
    let mut table = comfy_table::Table::new();
    table.load_style(comfy_table::presets::NOTHING);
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
    fn remaining_operands_run_after_a_rejected_one() {
        let out = Out::new("rm", Color::Never);
        let note = |outcome: Outcome| out.note(outcome);
        note(Err(CommandFailure::refused("/a", "no such file or directory"))).unwrap();
        note(Ok(())).unwrap();
        assert!(note(Err(CommandFailure::Unreachable("x".into()))).is_err());
        assert!(matches!(out.finish(Ok(()), false), Err(CommandFailure::Reported)));
    }

    #[test]
    fn permissions_are_formatted_like_ls() {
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
    fn non_utf8_json_names_include_hex() {
        assert_eq!(JsonName::of(b"a"), JsonName { name: "a".into(), name_hex: None });
        let name = JsonName::of(b"a\xff");
        assert_eq!(name.name_hex.as_deref(), Some("61ff"));
        assert_eq!(name.name, "a\u{fffd}");
    }

    #[test]
    fn sizes_percentages_and_modes_are_formatted() {
        assert_eq!(size(0), "0 B");
        assert_eq!(size(3 << 29), "1.5 GiB");
        assert_eq!(percent(1, 0), "-");
        assert_eq!(percent(u64::MAX, u64::MAX), "100 %");
        assert_eq!(octal(0o100_644), "0644");
    }

    #[test]
    fn tables_have_no_borders() {
        let rows = [["a", "1"], ["longer", "1000"]].map(|row| row.map(String::from));
        assert_eq!(table(["NAME", "SIZE"], &[1], rows), "NAME    SIZE\na          1\nlonger  1000");
    }
}
