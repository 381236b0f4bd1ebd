//! Decides which small files are sent to their shard whole, so that their contents wait in the metadata until
//! the janitor moves them to blocks (SH-35, ADR 0093).

use std::time::Duration;

use eggs_proto::limits::{CLASS_CLOUD, WAITING_FILE_BYTES_MAX};
use eggs_proto::{ServiceError, ShardError, pb};

use crate::encode::is_zero;
use crate::layout::{Layout, LayoutError, Rules, Storage};

/// After a shard has declined contents, a client writes blocks for this long. Each declined attempt wastes a
/// request.
pub const PAUSE: Duration = Duration::from_secs(2);

/// Returns the layout to which the janitor should move the contents of a new file, or `None` if the contents
/// should not wait. A policy that stores nothing inline keeps all contents out of the metadata.
pub fn plan(rules: &Rules, contents: &[u8]) -> Option<pb::PlannedLayout> {
    let size = u32::try_from(contents.len()).ok().filter(|&size| size <= WAITING_FILE_BYTES_MAX)?;
    let Ok(Storage::Blocks { layout, storage_class }) = rules.storage(size) else { return None };
    let may_wait = rules.inline_bytes_max() > 0 && storage_class != CLASS_CLOUD && !is_zero(contents);
    may_wait.then(|| pb::PlannedLayout {
        storage_class: storage_class.into(),
        data: layout.data() as u32,
        parity: layout.parity() as u32,
        cell_size: layout.cell_size() as u32,
        fitting: layout.fitting(),
    })
}

/// Returns how the writer of a waiting file would have stored its contents.
pub fn storage(file: &pb::WaitingFile) -> Result<Storage, LayoutError> {
    let planned = file.layout.unwrap_or_default();
    let size = u32::try_from(file.contents.len()).unwrap_or(u32::MAX);
    let layout = Layout::choose(size, planned.data, planned.parity, planned.cell_size)?;
    let storage_class =
        u8::try_from(planned.storage_class).map_err(|error| LayoutError::Policies(error.to_string()))?;
    Ok(Storage::Blocks { layout: layout.with_fitting(planned.fitting), storage_class })
}

/// Returns whether a shard has declined waiting contents, so that the writer must store the blocks itself.
pub fn is_declined(error: &pb::Error) -> bool {
    error.code == ShardError::TooLarge.code()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn rules(spans: &[(u32, u32, u32)], cell_size: u32) -> Rules {
        let rules = spans.iter().map(|&(max_size, data, parity)| pb::SpanRule { max_size, data, parity });
        let span = Some(pb::SpanPolicy { rules: rules.collect() });
        Rules::new(&pb::Policies { span, stripe: Some(pb::StripePolicy { cell_size }), ..Default::default() })
            .unwrap()
    }

    #[test]
    fn only_small_files_that_need_blocks_wait() {
        let usual = Rules::new(&pb::Policies::default()).unwrap();
        let longest = WAITING_FILE_BYTES_MAX as usize;
        for (size, waits) in [(4096, false), (4097, true), (longest, true), (longest + 1, false)] {
            assert_eq!(plan(&usual, &vec![7; size]).is_some(), waits, "{size}");
        }
        assert_eq!(plan(&usual, &[0; 5000]), None);
        assert_eq!(plan(&rules(&[(1 << 20, 1, 2)], 4096), &[7; 5000]), None, "the policy has no inline rule");
        assert_eq!(plan(&rules(&[(100, 0, 0), (4096, 1, 2)], 4096), &[7; 5000]), None, "it needs two spans");
    }

    proptest! {
        #[test]
        fn janitor_stores_contents_as_their_writer_would(
            size in 4097..=WAITING_FILE_BYTES_MAX, data in 1..=16u32, parity in 0..4u32, pages in 1..64u32,
        ) {
            let rules = rules(&[(4096, 0, 0), (1 << 20, data, parity)], pages * 4096);
            let contents = vec![7; size as usize];
            let file = pb::WaitingFile { file: 1, layout: plan(&rules, &contents), contents: contents.into() };
            prop_assert_eq!(storage(&file), rules.storage(size));
        }
    }
}
