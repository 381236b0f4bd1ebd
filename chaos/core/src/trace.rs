//! The lines of a trace. Each is a JSON object, whose field `is` says which kind it is.

use std::collections::BTreeSet;
use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::{FileId, Knobs, Op};

/// One line.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(tag = "is", rename_all = "lowercase")]
pub enum Line {
    /// The first line, if `run` has made the trace.
    Run(Plan),
    /// A client has joined.
    Mount { client: String, knobs: Knobs },
    /// The knobs of a client have changed.
    Set { client: String, knobs: Knobs },
    /// All views were made current.
    Settle,
    /// A request was answered, or has begun to wait for a lock.
    Request(Record),
}

/// How a command was run, besides the knobs of its clients.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Plan {
    /// Whether it ran once in every mount.
    pub each: bool,
    /// What the backing was a copy of.
    pub from: Option<PathBuf>,
    /// After how long it counted as hung.
    pub timeout_ms: Option<u64>,
    /// If there is such a set, all other causes were turned off.
    pub causes: Option<BTreeSet<Cause>>,
}

/// What a replay recognises a request by.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Asked {
    pub client: String,
    pub op: Op,
    /// For an operation on a name, the directory.
    pub file: FileId,
    /// Below the top of the backing.
    pub path: String,
}

impl fmt::Display for Asked {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}: {} {}", self.client, self.op, self.path.escape_debug())
    }
}

/// A request, and what became of it.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Record {
    /// Since the first mount.
    pub time_us: u64,
    #[serde(flatten)]
    pub asked: Asked,
    /// The new path of a rename.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub to: Option<String>,
    /// `ok`, the name of an error, or `waits` for a lock that is taken.
    pub answer: String,
    /// This is the end of a request that has waited.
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

/// Why an answer is not that of a disk (CH-3).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reason {
    pub text: String,
    /// A remark has none, and cannot be turned off.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cause: Option<Cause>,
}

/// What shrinking turns off as one: an injected failure, or all stale answers of one kind that a client gets
/// about one file. It is the same in every run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Cause(pub u64);
