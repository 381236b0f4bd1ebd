//! Reads a trace: the settings of the run, the order of its requests, and its stale answers.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{BufRead as _, BufReader, Read as _};
use std::path::Path;

use eggs_chaos_core::{Cause, Knobs, Line, Plan, Schedule};

use crate::error::{Error, Result, WithSubject as _};
use crate::hunt::CLIENTS_MAX;

const LINE_BYTES_MAX: u64 = 1 << 20;
/// Maximum number of trace lines. A replay keeps all requests in memory, at about 200 bytes each.
pub(crate) const LINES_MAX: usize = 5_000_000;
/// Maximum timestamp in a trace: ten years, in microseconds. The limit keeps sums of recorded times from
/// overflowing.
const TIME_US_MAX: u64 = 10 * 365 * 24 * 3600 * 1_000_000;

#[derive(Debug, Clone, Default)]
pub(crate) struct Recording {
    pub plan: Plan,
    /// The client name and fault-injection settings of each mount.
    pub mounts: Vec<(String, Knobs)>,
    pub schedule: Schedule,
    /// Whether only the first [`LINES_MAX`] lines were read. Such a recording cannot be replayed.
    pub is_cut: bool,
    /// For each cause of stale or failed answers, the line number and log text of its last answer, which is
    /// the one closest to the command's failure.
    causes: BTreeMap<Cause, (usize, String)>,
}

impl Recording {
    pub fn read(path: &Path) -> Result<Recording> {
        let mut lines = BufReader::new(File::open(path).at(path)?);
        let mut recording = Recording::default();
        let mut text = Vec::new();
        for number in 1.. {
            text.clear();
            if lines.by_ref().take(LINE_BYTES_MAX).read_until(b'\n', &mut text).at(path)? == 0 {
                break;
            }
            let wrong = |why: &dyn std::fmt::Display| {
                Error::at(path, format!("line {number} is not a valid trace line: {why}"))
            };
            match serde_json::from_slice(&text).map_err(|error| wrong(&error))? {
                _ if number > LINES_MAX => {
                    recording.is_cut = true;
                    break;
                }
                Line::Run(plan) => recording.plan = plan,
                Line::Mount { client, knobs } => recording.mounts.push((client, knobs)),
                // Skip setting changes and `settle` calls, because the replayed command issues them again
                // itself.
                Line::Set { .. } | Line::Settle => {}
                Line::Request(record) if record.time_us > TIME_US_MAX => {
                    return Err(wrong(&"its timestamp is out of range"));
                }
                Line::Request(record) => {
                    for reason in &record.reasons {
                        let answer = (number, format!("{}: {}", record.asked, reason.text));
                        recording.causes.extend(reason.cause.map(|cause| (cause, answer)));
                    }
                    if !record.woken {
                        recording.schedule.push(record.asked.clone(), record.time());
                    }
                }
            }
        }
        match recording.mounts.len() {
            1..=CLIENTS_MAX => Ok(recording),
            mounts => Err(Error::at(
                path,
                format!("a trace must have 1 to {CLIENTS_MAX} mounts, but this file has {mounts}"),
            )),
        }
    }

    pub fn causes(&self) -> BTreeSet<Cause> {
        self.causes.keys().copied().collect()
    }

    /// Returns the log text of one stale or failed answer for each cause, in trace order.
    pub fn answers(&self) -> Vec<String> {
        let in_order: BTreeSet<_> = self.causes.values().collect();
        in_order.into_iter().map(|(_, answer)| answer.clone()).collect()
    }
}
