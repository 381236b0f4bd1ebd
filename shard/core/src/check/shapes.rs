//! Checks the span counts (SH-24).

use bytes::Bytes;
use eggs_machine::TableError;
use eggs_machine::table::scan;
use eggs_proto::{InodeId, Message, pb};

use super::Checker;
use crate::schema::{self, ShardTable, Subject};
use crate::shapes::{SpanCountDeltas, is_counted, is_published_or_writing};

/// Maximum number of per-file span counts (U rows) to sum for one shard-wide count (N row), because the shard
/// is blocked in the meantime.
const SUMMED_MAX: u64 = 1 << 16;

impl Checker<'_> {
    /// Returns a file's contribution to the shard's span counts.
    fn tally(&self, file: InodeId) -> Result<SpanCountDeltas, TableError> {
        let mut tally = SpanCountDeltas::default();
        if is_counted(&self.meta, file) {
            self.view.scan_spans(file, |_, value| {
                tally.add(&pb::Span::decode(value.clone()).unwrap_or_default(), &self.domains, 1);
                Ok(true)
            })?;
        }
        Ok(tally)
    }

    /// Checks the span counts of a published or unfinished file.
    pub(super) fn shapes(&mut self, file: InodeId) -> Result<(), TableError> {
        for (subject, spans) in self.tally(file)?.into_changes() {
            let counted = |key: Vec<u8>| -> Result<u64, TableError> {
                Ok(self.try_get_row::<pb::SpanCountRow>(&key)?.map_or(0, |row| row.spans))
            };
            let all = counted(schema::count_key(&subject))?;
            let own = counted(schema::listed_key(&subject, file))?;
            let spans = spans.unsigned_abs();
            if all < spans || subject.is_listed() && own != spans {
                self.find(
                    24,
                    format_args!("file {file} has {spans} spans of {subject:?}, but the recorded counts are {own} for the file and {all} for the shard"),
                );
            }
        }
        Ok(())
    }

    /// Checks a per-file span count (U row). The number of spans is compared when the file is checked.
    pub(super) fn listed(
        &mut self,
        subject: &Subject,
        file: InodeId,
        value: Bytes,
    ) -> Result<(), TableError> {
        let what = format!("count of the spans of {file} of {subject:?}");
        if self.decode::<pb::SpanCountRow>(&what, value).is_none() || self.meta.counted_until.is_none() {
            return Ok(());
        }
        let has_some = self.tally(file)?.into_changes().any(|(found, _)| found == *subject);
        if !has_some || !subject.is_listed() || !is_published_or_writing(self.view, file)? {
            self.find(24, format_args!("{what}: the file has no such spans that belong in the list"));
        }
        Ok(())
    }

    /// Checks that a shard-wide span count (N row) equals the sum of its per-file counts (U rows).
    pub(super) fn count(&mut self, subject: &Subject, value: Bytes) -> Result<(), TableError> {
        let what = format!("count of the spans of {subject:?}");
        let Some(row) = self.decode::<pb::SpanCountRow>(&what, value) else { return Ok(()) };
        if self.meta.counted_until.is_none() || !subject.is_listed() {
            return Ok(());
        }
        let mut sum = pb::SpanCountRow::default();
        let [from, to] = [0, u64::MAX].map(|file| schema::listed_key(subject, InodeId(file)));
        scan(self.view, &from, &to, |_, value| {
            let spans = pb::SpanCountRow::decode(value.clone()).unwrap_or_default().spans;
            (sum.spans, sum.files) = (sum.spans.saturating_add(spans), sum.files + 1);
            Ok(sum.files < SUMMED_MAX)
        })?;
        if row != sum && row.files.min(sum.files) < SUMMED_MAX {
            let pb::SpanCountRow { spans, files } = sum;
            self.find(
                24,
                format_args!(
                    "{what} is {} in {} files, but the index lists {spans} in {files}",
                    row.spans, row.files
                ),
            );
        }
        Ok(())
    }
}
