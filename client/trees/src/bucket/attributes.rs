//! The attributes of files as metadata of objects, in the forms of rclone, and whether a file and an object are the same.

use eggs_client::{Metadata, NewAttributes, file_time};
use eggs_cloud::{Listed, Object, Provider};
use eggs_proto::Time;

use super::Job;
use crate::{Result, own_attributes};

/// The extended attribute in which a fetched file notes its object. Then the next comparison needs no request.
pub(super) const NOTE: &str = "user.eggsfs.etag";
pub(super) const CRC: &str = "crc32";
const REGULAR_FILE: u32 = 0o100_000;
const SECOND: i64 = 1_000_000_000;

pub(super) fn crc_text(crc: u32) -> String {
    format!("{crc:08x}")
}

pub(super) fn of_file(file: &Metadata, provider: Provider) -> eggs_cloud::Metadata {
    let nanoseconds = file.mtime.0.cast_signed();
    let mtime = match jiff::Timestamp::from_nanosecond(nanoseconds.into()) {
        Ok(time) if provider == Provider::Azure || nanoseconds < 0 => time.to_string(),
        _ => format!("{}.{:09}", nanoseconds / SECOND, nanoseconds % SECOND),
    };
    let (mode, crc) =
        (format!("{:o}", REGULAR_FILE | file.mode & 0o7777), crc_text(file.crc.unwrap_or_default()));
    let fields = [
        ("mtime", mtime),
        ("mode", mode),
        ("uid", file.uid.to_string()),
        ("gid", file.gid.to_string()),
        (CRC, crc),
    ];
    fields.into_iter().map(|(name, value)| (name.to_owned(), value)).collect()
}

fn time(text: &str) -> Option<Time> {
    let in_seconds = || {
        let (seconds, fraction) = text.split_once('.').unwrap_or((text, ""));
        let nanoseconds: u32 = format!("{fraction:0<9}").get(..9)?.parse().ok()?;
        jiff::Timestamp::new(seconds.parse().ok()?, nanoseconds.cast_signed()).ok()
    };
    in_seconds().or_else(|| text.parse().ok()).map(|time| file_time(time.into()))
}

/// What an object does not say is as in `otherwise`. No object makes a program run as its owner.
fn read(metadata: &eggs_cloud::Metadata, otherwise: NewAttributes) -> NewAttributes {
    let number = |name: &str, radix| u32::from_str_radix(metadata.get(name)?, radix).ok();
    NewAttributes {
        mode: number("mode", 8).unwrap_or(otherwise.mode) & 0o777,
        uid: number("uid", 10).unwrap_or(otherwise.uid),
        gid: number("gid", 10).unwrap_or(otherwise.gid),
        mtime: metadata.get("mtime").and_then(|text| time(text)).map(|time| time.0).or(otherwise.mtime),
    }
}

pub(super) fn of_object(object: &Object) -> NewAttributes {
    read(
        &object.metadata,
        NewAttributes { mtime: Some(file_time(object.modified).0), ..own_attributes(0o644) },
    )
}

/// It has the attributes, since later versions of the file inherit it.
pub(super) fn note(etag: &str, &NewAttributes { mode, uid, gid, mtime }: &NewAttributes) -> String {
    format!("{etag} {mode:o} {uid} {gid} {}", mtime.unwrap_or_default())
}

pub(super) async fn are_same(job: &Job, key: &str, file: &Metadata, listed: &Listed) -> Result<bool> {
    let attributes =
        NewAttributes { mode: file.mode & 0o777, uid: file.uid, gid: file.gid, mtime: Some(file.mtime.0) };
    if !file.is_file() || file.size != listed.size {
        return Ok(false);
    }
    let noted = note(&listed.etag, &attributes);
    if !job.options.checksum
        && !listed.etag.is_empty()
        && file.xattrs.iter().any(|(name, value)| name == NOTE && *value == noted)
    {
        return Ok(true);
    }
    let _room = job.room(0).await;
    let Some(object) = job.bucket.head(key).await.map_err(|error| job.failure(key, &error))? else {
        return Ok(false);
    };
    let has_same_crc = object.metadata.get(CRC).map(|crc| *crc == crc_text(file.crc.unwrap_or_default()));
    Ok(match job.options.checksum {
        true => has_same_crc == Some(true),
        false => {
            // Without a CRC, only the ETag shows that an object was replaced by one of the same size and time.
            let etag = format!("{} ", listed.etag);
            let is_other =
                file.xattrs.iter().any(|(name, value)| name == NOTE && !value.starts_with(etag.as_bytes()));
            has_same_crc.unwrap_or(!is_other)
                && read(&object.metadata, NewAttributes { mtime: None, ..attributes }) == attributes
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_read_in_both_forms_and_nonsense_is_ignored() {
        for text in ["1700000000.5", "1700000000.5000000004", "2023-11-14T22:13:20.5Z"] {
            assert_eq!(time(text), Some(Time(1_700_000_000_500_000_000)), "{text}");
        }
        for text in ["", "soon", "1.é", "99999999999999999999", "1.-5"] {
            assert_eq!(time(text), None, "{text}");
        }
    }
}
