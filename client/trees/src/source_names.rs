//! Detects sources of one command that would replace each other in the destination directory.

use std::collections::HashMap;
use std::fmt::Display;

use crate::{Error, Result};

/// The names that the sources of one copy or move take in its destination directory.
#[derive(Debug, Default)]
pub struct SourceNames(HashMap<Vec<u8>, String>);

impl SourceNames {
    /// Records that `source` takes `name`.
    ///
    /// # Errors
    /// Fails if a different source has already taken the name.
    pub fn claim(&mut self, name: &[u8], source: impl Display) -> Result {
        let source = source.to_string();
        let first = self.0.entry(name.to_owned()).or_insert_with(|| source.clone());
        if *first == source {
            return Ok(());
        }
        Err(Error::refused(source, format!("skipped: {first} has the same name")))
    }
}
