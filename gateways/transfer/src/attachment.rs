//! Chooses the `Content-Type` of a download from `cache serve` or the dashboard.

use eggs_client::FileReader;
use eggs_s3_core::media_type;
use eggs_s3_core::record::Record;

/// Returns the `Content-Type` that S3 gives this file, unless a browser could execute that type (DB-4).
pub fn attachment_type(name: &[u8], file: &FileReader) -> String {
    let metadata = file.metadata();
    let record = Record::read(&metadata.xattrs, metadata.inode.0, (metadata.size, metadata.crc.unwrap_or(0)));
    media_type::passive(media_type::of(name, &record)).to_owned()
}
