//! Reports large files whose writing was started but not finished. They take space until they expire, or
//! until `rm --unfinished`.

use eggs_proto::Time;
use eggs_shuckle_core::repairs::bytes as size;
use eggs_trees::UnfinishedFile;
use eggs_trees::path::escape;

const NAMED_MAX: usize = 6;

/// Advice about unfinished files.
pub const ADVICE: &str = "they are removed after this time, unless the same command is run again. `eggsctl rm --unfinished PATH` removes one now, when run on the same host and by the same user that started it";

/// Lists a few files of at least `bytes_min`, and when they expire. Returns `None` if no file is that large.
pub fn named(mut files: Vec<UnfinishedFile>, bytes_min: u64, now: Time) -> Option<String> {
    files.retain(|file| file.size >= bytes_min);
    if files.is_empty() {
        return None;
    }
    let named = files.iter().take(NAMED_MAX).map(|file| {
        let minutes = file.deadline.since(now).as_secs().div_ceil(60);
        format!("{} ({}, {minutes} min)", escape(file.path.as_bytes()), size(file.size))
    });
    let mut what = format!("unfinished files are using space: {}", named.collect::<Vec<_>>().join(", "));
    let more = files.len().saturating_sub(NAMED_MAX);
    if more > 0 {
        what += &format!(" and {more} more");
    }
    Some(what)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_unfinished_files_are_listed_with_their_expiry() {
        const MINUTE: u64 = 60_000_000_000;
        let file = |path: &str, size| {
            let mut file = UnfinishedFile::default();
            (file.path, file.size, file.deadline) = (path.to_owned(), size, Time(100 * MINUTE));
            file
        };
        let now = Time(58 * MINUTE);
        let small = [file("/small", 1 << 20)];
        assert!(named(small.to_vec(), 1 << 30, now).is_none());
        let large = vec![file("/small", 1 << 20), file("/large", 3 << 30)];
        let what = named(large, 1 << 30, now).unwrap();
        assert!(what.contains("/large (3.0 GiB, 42 min)") && !what.contains("/small"), "{what}");
    }
}
