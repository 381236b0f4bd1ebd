//! The lines of a trace. Each is a JSON object, whose field `is` says which kind it is.

use std::collections::BTreeSet;
use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::{FileId, Knobs, Op};

/// One line of a trace file.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(tag = "is", rename_all = "lowercase")]
pub enum Line {
    /// The settings of the run. This is the first line if the trace was recorded by the `run` command.
    Run(Plan),
    /// A simulated client has mounted the backing directory.
    Mount { client: String, knobs: Knobs },
    /// The fault-injection settings (knobs) of a client have changed.
    Set { client: String, knobs: Knobs },
    /// All clients' caches and delayed changes were brought up to date with the backing directory.
    Settle,
    /// A request was answered, or has begun to wait for a lock.
    Request(Record),
}

/// The settings that a command was run with, apart from the fault-injection settings (knobs) of its clients.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Plan {
    /// Whether the command ran once in every mount.
    pub each: bool,
    /// The directory from which the backing directory's initial contents were copied.
    pub from: Option<PathBuf>,
    /// The time after which the command counted as hung.
    pub timeout_ms: Option<u64>,
    /// If set, only these causes of stale answers and injected failures were enabled.
    pub causes: Option<BTreeSet<Cause>>,
}

/// The fields that identify a request during a replay.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Asked {
    pub client: String,
    pub op: Op,
    /// The target file, or the directory for an operation on a name.
    pub file: FileId,
    /// The path, relative to the root of the backing directory.
    pub path: String,
}

impl fmt::Display for Asked {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}: {} {}", self.client, self.op, self.path.escape_debug())
    }
}

/// A request and its outcome.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Record {
    /// Microseconds since the first mount.
    pub time_us: u64,
    #[serde(flatten)]
    pub asked: Asked,
    /// The new path of a rename.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub to: Option<String>,
    /// `ok`, the name of an error, or `waits` if the request is blocked on a lock.
    pub answer: String,
    /// Whether this record completes a request that had to wait.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub woken: bool,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub reasons: Vec<Reason>,
}

impl Record {
    pub fn time(&self) -> Duration {
        Duration::from_micros(self.time_us)
    }
}

/// The reason why an answer differs from what a local disk would return (CH-3).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reason {
    pub text: String,
    /// The id of the stale answer or injected failure, by which it can be turned off. `None` for an
    /// informational remark, which cannot be turned off.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cause: Option<Cause>,
}

/// Identifies one deviation from a local disk that can be turned off while a failing run is minimized
/// (shrunk): an injected failure, or all stale answers of one kind that a client gets about one file. The
/// value is the same in every run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Cause(pub u64);
