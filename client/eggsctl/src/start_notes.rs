//! Files in the data directory of `up` that record options of an earlier start. A later start that omits such
//! an option prints a warning.

use std::path::{Path, PathBuf};

#[derive(Debug, Clone, Copy)]
pub enum StartNote {
    /// The file that records the S3 options: one line with the value of `--s3`, and one line with the URL for
    /// clients.
    S3,
    /// The file that records, on one line, the options that make the cluster reachable from other machines.
    Listen,
}

impl StartNote {
    pub fn path(self, data: &Path) -> PathBuf {
        data.join(match self {
            StartNote::S3 => "s3-address",
            StartNote::Listen => "listen-address",
        })
    }

    pub fn write(self, data: &Path, lines: &[&str]) {
        let note = self.path(data);
        let text = lines.join("\n") + "\n";
        if std::fs::read_to_string(&note).ok().as_ref() != Some(&text)
            && let Err(error) = std::fs::write(&note, text)
        {
            tracing::warn!(%error, file = %note.display(), "cannot record an address");
        }
    }

    /// Returns the options that the earlier start was given, if any were recorded.
    pub fn typed(self, data: &Path) -> Option<String> {
        self.line(data, 0).filter(|line| !line.is_empty())
    }

    fn line(self, data: &Path, number: usize) -> Option<String> {
        std::fs::read_to_string(self.path(data)).ok()?.lines().nth(number).map(str::to_owned)
    }
}

pub fn s3_endpoint(data: &Path) -> Option<String> {
    StartNote::S3.line(data, 1)
}
