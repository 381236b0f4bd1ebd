//! Collects the lines of a batch in an unnamed temporary file, so that a batch of any size is passed on
//! completely or not at all.

use std::fs::File;
use std::io::{self, BufWriter, IntoInnerError, Seek as _, Write as _};

use eggs_trees::path::escape_exactly;
use eggs_trees::{Batch, Difference, TreePath};
use serde::Serialize;

use crate::differences::{JsonDifference, word};
use crate::failure::CommandFailure;
use crate::output::json_time;

#[derive(Debug)]
pub struct BatchSpool {
    json: bool,
    /// The temporary file, or `None` before the first line. The first write error is kept here until the end
    /// of the batch.
    file: Option<io::Result<BufWriter<File>>>,
}

/// The last line of a batch.
#[derive(Debug, Serialize)]
struct JsonEnd {
    at_ns: u64,
    at: Option<String>,
    since_ns: u64,
}

impl BatchSpool {
    pub fn new(json: bool) -> BatchSpool {
        BatchSpool { json, file: None }
    }

    pub fn add(&mut self, difference: &Difference) {
        if self.json {
            self.add_json(&JsonDifference::of(difference));
        } else {
            self.add_line(Ok(line(difference)));
        }
    }

    pub fn clear(&mut self) {
        self.file = None;
    }

    /// Appends the last line of the batch, and returns the file, rewound to its beginning.
    pub fn finish(&mut self, batch: &Batch) -> io::Result<File> {
        if self.json {
            self.add_json(&JsonEnd { at_ns: batch.to.0, at: json_time(batch.to), since_ns: batch.from.0 });
        } else {
            self.add_line(Ok(format!("at\t{}", batch.to.0)));
        }
        let mut file = self.take()?.into_inner().map_err(IntoInnerError::into_error)?;
        file.rewind()?;
        Ok(file)
    }

    fn add_json(&mut self, object: &impl Serialize) {
        self.add_line(serde_json::to_string(object).map_err(io::Error::from));
    }

    fn add_line(&mut self, line: io::Result<String>) {
        let written = self.take().and_then(|mut file| writeln!(file, "{}", line?).map(|()| file));
        self.file = Some(written);
    }

    fn take(&mut self) -> io::Result<BufWriter<File>> {
        self.file.take().unwrap_or_else(|| tempfile::tempfile().map(BufWriter::new))
    }
}

pub fn failure(error: io::Error) -> CommandFailure {
    CommandFailure::io(format_args!("the temporary batch file in {}", std::env::temp_dir().display()), &error)
}

fn line(difference: &Difference) -> String {
    let shown = |path: &TreePath| {
        let end = if difference.inode.is_directory() && path.name().is_some() { "/" } else { "" };
        format!("\t{}{end}", escape_exactly(&path.to_bytes()))
    };
    let from = difference.moved_from.as_ref().map(shown).unwrap_or_default();
    format!("{}{}{from}", word(difference.change), shown(&difference.path))
}
