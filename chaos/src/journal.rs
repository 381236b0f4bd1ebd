//! Records requests in one trace for the whole backing directory, and in a log for each mount.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::mpsc::SyncSender;
use std::time::SystemTime;

use eggs_chaos_core::{Line, Record};
use eggs_mount_point::RotatingLog;
use rustix::fs::OFlags;
use serde::{Deserialize, Serialize};

use crate::error::{Error, Result, WithSubject as _};
use crate::request::MountId;

/// The destination of a mount's log, if it is not the terminal.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum LogPlace {
    File(PathBuf),
    /// A directory, in which the log file is named after the client.
    Directory(PathBuf),
}

/// The log of one mount.
#[derive(Debug)]
pub(crate) struct MountLog {
    file: Option<RotatingLog>,
    /// The channel to the terminal, which receives the lines if there is no file. It is dropped when the
    /// mount has ended.
    terminal: Option<SyncSender<String>>,
    /// Whether every request is logged.
    debug: bool,
    /// Number of lines that were dropped because the terminal's queue was full. Requests never wait for a
    /// terminal.
    lost: u64,
}

impl MountLog {
    pub fn open(
        place: Option<&LogPlace>,
        client: &str,
        terminal: Option<SyncSender<String>>,
        debug: bool,
    ) -> Result<MountLog> {
        let path = match place {
            None => None,
            Some(LogPlace::File(path)) => Some(path.clone()),
            Some(LogPlace::Directory(path)) => Some(path.join(format!("{client}.log"))),
        };
        let open_log = |path: PathBuf| {
            open(&path, File::options().append(true)).map(|file| RotatingLog::new(file, &path))
        };
        let file = path.map(open_log).transpose()?;
        Ok(MountLog { file, terminal, debug, lost: 0 })
    }

    fn write(&mut self, text: &str) {
        if let Some(file) = &mut self.file {
            // If the disk is full, the log line is lost but the request does not fail.
            let _ = file.append(
                format!("{} {text}\n", humantime::format_rfc3339_millis(SystemTime::now())).as_bytes(),
            );
        } else if let Some(terminal) = &self.terminal {
            let line = match self.lost {
                0 => text.to_owned(),
                lost => format!("({lost} lines were dropped: they arrived too fast)\n{text}"),
            };
            self.lost = if terminal.try_send(line).is_ok() { 0 } else { self.lost + 1 };
        }
    }
}

/// Opens a log or trace file, creating its parent directories. Does not wait for the reader of a pipe, and
/// does not follow a symlink, which could lead into a mount.
fn open(path: &Path, options: &mut fs::OpenOptions) -> Result<File> {
    path.parent().map_or(Ok(()), |above| fs::create_dir_all(above).at(above))?;
    options
        .create(true)
        .custom_flags((OFlags::NONBLOCK | OFlags::NOFOLLOW).bits().cast_signed())
        .open(path)
        .at(path)
}

pub(crate) type Trace = (PathBuf, File);

#[derive(Debug, Default)]
pub(crate) struct RequestJournal {
    trace: Option<Trace>,
    pub logs: BTreeMap<MountId, MountLog>,
    /// Number of replies that contained stale data or an injected failure.
    pub stale: u64,
    /// The error that ended the trace early.
    pub broken: Option<Error>,
}

impl RequestJournal {
    /// Opens the file for a trace without changing its contents. Returns `None` if a trace is already being
    /// written to this path.
    pub fn open_trace(&self, path: &Path) -> Result<Option<Trace>> {
        match &self.trace {
            Some((present, _)) if present == path => Ok(None),
            Some((present, _)) => Err(Error::at(
                path,
                format!(
                    "a backing directory can have only one trace, and this one already has {}",
                    present.display()
                ),
            )),
            None => Ok(Some((path.to_owned(), open(path, File::options().write(true))?))),
        }
    }

    /// Truncates the file, and writes the trace to it from now on.
    pub fn begin_trace(&mut self, trace: Trace) {
        // Ignore errors, because a pipe or a device cannot be truncated, and need not be.
        let _ = trace.1.set_len(0);
        self.trace = Some(trace);
    }

    /// Appends a line to the trace. The line is in the file before the request is answered.
    pub fn trace(&mut self, line: &Line) {
        let Some((path, file)) = &mut self.trace else { return };
        let written = serde_json::to_string(line)
            .at(&path)
            .and_then(|json| file.write_all((json + "\n").as_bytes()).at(&path));
        if let Err(error) = written {
            self.logs.values_mut().for_each(|log| log.write(&format!("the trace ends here: {error}")));
            (self.trace, self.broken) = (None, Some(error));
        }
    }

    pub fn log(&mut self, mount: MountId, text: &str) {
        if let Some(log) = self.logs.get_mut(&mount) {
            log.write(text);
        }
    }

    /// Records a request, with the reasons why its answer differs from what a local disk would return (CH-3).
    pub fn request(&mut self, mount: MountId, record: Record) {
        self.stale += u64::from(record.reasons.iter().any(|reason| reason.cause.is_some()));
        if let Some(log) = self.logs.get_mut(&mount) {
            record.reasons.iter().for_each(|reason| log.write(&format!("{}: {}", record.asked, reason.text)));
            if log.debug && record.reasons.is_empty() {
                log.write(&format!("{}: {}", record.asked, record.answer));
            }
        }
        self.trace(&Line::Request(record));
    }
}
