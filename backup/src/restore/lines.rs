//! Requires the user to choose if the backups belong to several competing lines, that is, to histories that
//! have diverged (BK-8).

use std::fmt;

use eggs_backup_core::lines::competes;
use eggs_proto::Time;
use eggs_proto::text::utc_minute;

use super::found::CandidateBackup;
use crate::error::{Error, Result};

/// Describes one of several diverged backup histories (lines) by its newest backup.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct BackupLine {
    /// The number by which the user selects this backup history, starting at 1.
    pub number: usize,
    pub place: String,
    pub cut: Time,
    /// Human-readable description of how the cluster that wrote this backup history was created.
    pub origin: String,
}

impl BackupLine {
    fn of(number: usize, found: &CandidateBackup<'_>) -> BackupLine {
        let manifest = &found.manifest;
        let origin = match (manifest.restores, manifest.superseded_until, manifest.rival_cut) {
            (0, _, 0) => "the original cluster".to_owned(),
            (0, ..) => "a cluster that was started from older metadata".to_owned(),
            (_, 0, _) => "a restored cluster".to_owned(),
            (_, from, _) => format!(
                "a restored cluster that contains the earlier changes up to {} at most, plus its own changes",
                utc_minute(Time(from))
            ),
        };
        BackupLine { number, place: found.place.name.clone(), cut: found.cut(), origin }
    }

    pub(crate) fn summary(lines: &[BackupLine]) -> String {
        let lines = lines.iter().map(BackupLine::to_string).collect::<Vec<_>>();
        format!(
            "several diverging lines of backups were found, and each may contain changes that the others lack: {}",
            lines.join("; ")
        )
    }
}

impl fmt::Display for BackupLine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "line {} is from {}, stored in {}, written by {}",
            self.number,
            utc_minute(self.cut),
            self.place,
            self.origin
        )
    }
}

/// Returns the backups of the history (line) with the given `number`, or of the only history if there is just
/// one. Both `left` and the result are sorted best first.
pub(super) fn choose<'a>(
    mut left: Vec<&'a CandidateBackup<'a>>,
    number: Option<usize>,
) -> Result<Vec<&'a CandidateBackup<'a>>> {
    let mut lines: Vec<Vec<&CandidateBackup<'_>>> = Vec::new();
    while let Some(&best) = left.first() {
        let (others, own) = left.into_iter().partition(|other| competes(&best.manifest, &other.manifest));
        lines.push(own);
        left = others;
    }
    match number {
        Some(number) if (1..=lines.len()).contains(&number) => Ok(lines.swap_remove(number - 1)),
        Some(_) => Err(Error::NoSuchLine(lines.len())),
        None if lines.len() <= 1 => Ok(lines.pop().unwrap_or_default()),
        None => Err(Error::SeveralLines(
            (1..).zip(&lines).map(|(number, line)| BackupLine::of(number, line[0])).collect(),
        )),
    }
}
