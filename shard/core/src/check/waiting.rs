//! Checks the rows of files whose contents wait in the metadata (SH-35).

use bytes::Bytes;
use eggs_machine::TableError;
use eggs_machine::table::{prefix_end, scan};
use eggs_proto::{InodeId, Message, pb};

use super::Checker;
use crate::{schema, waiting};

impl Checker<'_> {
    pub(super) fn waiting_bytes(&mut self) -> Result<(), TableError> {
        let mut found = 0;
        scan(self.view, &[schema::WAITING], &prefix_end(&[schema::WAITING]), |_, value| {
            let row = pb::WaitingRow::decode(value.clone()).unwrap_or_default();
            found += waiting::counted_bytes(row.size.into());
            Ok(true)
        })?;
        let recorded = self.meta.waiting_bytes;
        if found != recorded {
            self.find(35, format_args!("{found} bytes are waiting, but the recorded count is {recorded}"));
        }
        Ok(())
    }

    pub(super) fn waiting_file(&mut self, file: InodeId, value: Bytes) -> Result<(), TableError> {
        let Some(row) = self.decode::<pb::WaitingRow>(format_args!("waiting file {file}"), value) else {
            return Ok(());
        };
        let published = self.try_get_row::<pb::FileRow>(&schema::file_key(file))?;
        let is_published = published.is_some_and(|published| published.size == u64::from(row.size));
        // A span that cannot be decoded is reported when its own row is checked.
        let is_inline = waiting::contents(self.view, file).is_ok_and(|all| all.len() == row.size as usize);
        if !is_published || !is_inline || row.layout.is_none() {
            self.find(35, format_args!("waiting file {file} is not a file with {} inline bytes", row.size));
        }
        Ok(())
    }
}
