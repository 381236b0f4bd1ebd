//! Notes in the data directory of `up` about options of an earlier start. A start without such an option warns.

use std::path::{Path, PathBuf};

#[derive(Debug, Clone, Copy)]
pub enum Note {
    /// A line with `--s3` as it was typed, and one with the URL for clients.
    S3,
    /// A line with the options that let other machines in.
    Listen,
}

impl Note {
    pub fn path(self, data: &Path) -> PathBuf {
        data.join(match self {
            Note::S3 => "s3-address",
            Note::Listen => "listen-address",
        })
    }

    pub fn write(self, data: &Path, lines: &[&str]) {
        let note = self.path(data);
        let text = lines.join("\n") + "\n";
        if std::fs::read_to_string(&note).ok().as_ref() != Some(&text)
            && let Err(error) = std::fs::write(&note, text)
        {
            tracing::warn!(%error, file = %note.display(), "cannot note an address");
        }
    }

    /// What the earlier start was given.
    pub fn typed(self, data: &Path) -> Option<String> {
        self.line(data, 0).filter(|line| !line.is_empty())
    }

    fn line(self, data: &Path, number: usize) -> Option<String> {
        std::fs::read_to_string(self.path(data)).ok()?.lines().nth(number).map(str::to_owned)
    }
}

pub fn s3_endpoint(data: &Path) -> Option<String> {
    Note::S3.line(data, 1)
}
