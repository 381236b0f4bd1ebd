//! Shows a file's modification time as `x-amz-meta-mtime`, so that S3 and mounts agree on a file's date.
//! `Last-Modified` cannot carry that date (see `modified`).

use std::time::{Duration, SystemTime};

use eggs_client::{file_time, system_time};
use eggs_proto::properties::SOURCE_ETAG;
use eggs_s3_core::mtime;
use eggs_s3_core::record::{self, RECORD};

use super::Object;

/// The resolution of `Last-Modified`, which clients use for an object without `x-amz-meta-mtime`.
const RESOLUTION: Duration = Duration::from_secs(1);

impl Object {
    /// Returns the object's date, if it has one besides the time of its upload.
    pub fn date(&self) -> Option<SystemTime> {
        let file = &self.metadata;
        let own = system_time(file.mtime).filter(|_| file.is_file())?;
        let has = |name| record::find(&file.xattrs, name).is_some();
        if self.record.is_dated || !has(RECORD) || has(SOURCE_ETAG) {
            return Some(own);
        }
        // Releases up to 0.5.0 stored the stated time without giving it to the file.
        let distance = own.duration_since(self.modified()).unwrap_or_else(|before| before.duration());
        mtime::stated(&self.xattrs()).or((distance > RESOLUTION).then_some(own))
    }

    /// Returns the object's metadata with its date, and the number of attributes that cannot be sent as
    /// headers. A stored value is left as it is if it has the right time, or is not a time.
    pub fn dated_metadata(&self) -> (Vec<(String, String)>, usize) {
        let (mut metadata, missing) = record::metadata(&self.xattrs());
        let Some(date) = self.date() else { return (metadata, missing) };
        match metadata.iter_mut().find(|(name, _)| name == mtime::NAME) {
            Some((_, text))
                if mtime::parse(text).is_some_and(|stated| file_time(stated) != file_time(date)) =>
            {
                *text = mtime::format(date);
            }
            Some(_) => {}
            None => metadata.push((mtime::NAME.to_owned(), mtime::format(date))),
        }
        // An import does not date a file from a list of attributes, so the list has the better time.
        let is_imported = record::find(&self.metadata.xattrs, SOURCE_ETAG).is_some();
        for (name, list) in &mut metadata {
            if !is_imported
                && mtime::ATTRIBUTES.contains(&name.as_str())
                && mtime::in_attributes(list).is_some_and(|stated| file_time(stated) != file_time(date))
            {
                *list = mtime::with_time(list, date);
            }
        }
        (metadata, missing)
    }
}
